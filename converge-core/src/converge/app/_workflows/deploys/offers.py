"""Which tasks would the agents of a program take? This finds their capabilities, and starts none of them."""

import re
from functools import cached_property
from pkgutil import resolve_name
from typing import Final
lazy from collections.abc import Mapping

from converge.application._declared import declared_agents
from converge.application._program_config import ProgramAgent
from converge.core._user_code import describe
from converge.core.capability import CapabilitySet
from converge.core.identity import Identity
lazy from converge.application._registry import Registered
lazy from converge.application.config import Config

# A task for one copy of an agent requires a name such as `seat:van-2` or `van@9ae1c0de`.
_COPY: Final = re.compile(r"(seat:)?(?P<name>.+?)(?P<number>-\d+)?(@\w+)?")
_GUEST: Final = "guest:"


class Offers:
    """The capabilities of the agents in `config`, and of the `sources` that its programs have registered."""

    def __init__(self, config: Config, sources: Mapping[str, Registered]) -> None:
        self._config = config
        self._sources = sources
        self._entries = [*config.agents, *config.agents_elsewhere]
        self.unbuilt: dict[str, str] = {}
        """By name, why an agent could not be built, as for lack of a key. `has` knows only what such agents declare."""

    def has(self, capability: str) -> bool:
        """Return whether an agent of the program has `capability`. That of a guest does not depend on the program."""
        if capability.removeprefix("seat:").startswith(_GUEST):
            return True
        return capability in self._declared_names or self._is_of_copy(capability) or capability in self._names_from_code

    def _is_of_copy(self, capability: str) -> bool:
        copy = _COPY.fullmatch(capability)
        if copy is None or copy["name"] == capability:
            return False
        names = {copy["name"], copy["name"] + (copy["number"] or "")}
        return any(entry.pools and entry.name in names for entry in self._entries)

    @cached_property
    def _declared_names(self) -> set[str]:
        names = {offer.name for agent in declared_agents(self._config) for offer in agent.capabilities}
        # The tasks of a subscriber have the name of its topic too.
        return names | {*self._sources, *(source._task_function().name for source in self._sources.values())}

    @cached_property
    def _names_from_code(self) -> set[str]:
        """Those that the code of an agent gives it. Finding them runs that code, so it is the last resort."""
        names: set[str] = set()
        for source in self._sources.values():
            if not hasattr(source._task_function(), "typed") and "use" not in source._entry:
                try:
                    names.update(source.agent(Identity.generate()).capabilities.names())
                except Exception as error:  # noqa: BLE001  # the program's own code
                    self.unbuilt[source.name] = describe(error)
        for entry in self._entries:
            is_registered = isinstance(entry, ProgramAgent) or entry.name in self._sources
            if ":" in entry.driver and not is_registered:
                try:
                    names.update(_names_of_driver(resolve_name(entry.driver)))
                except Exception as error:  # noqa: BLE001  # as above
                    self.unbuilt[entry.name] = describe(error)
        return names


def _names_of_driver(driver: object) -> set[str]:
    """Return the capabilities of the class or the task function that an entry of a configuration names."""
    if hasattr(driver, "typed"):
        return {getattr(driver, "name", "")}
    return {*CapabilitySet(getattr(driver, "_capabilities_of_class", ())).names()}
