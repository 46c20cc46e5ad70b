"""What the start of a run checks about its models: above all, that none can choose the value of a hidden input."""

import logging
from typing import Final
lazy from collections.abc import Collection, Iterator, Mapping

from converge.application._declared import hidden_inputs_of
from converge.runtime.errors import ConfigError
lazy from converge.core.agent import Agent

_log = logging.getLogger("converge.application.application")  # the public name that users configure
_ANY: Final = "*"


class ModelWarnings:
    """Logs each warning once for a run, however many replicas an agent has and however often it restarts."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def log(self, agents: Mapping[str, Agent]) -> None:
        """Log what is new about `agents`, which have started. They are given by the names of their entries."""
        for name, agent in agents.items():
            warnings = [f"{name}: {text}" for text in agent.converge_traits.list_warnings()]
            for hidden in hidden_inputs_of(agent):
                warnings += _unchecked_agents(name, hidden, agents)
            for warning in warnings:
                if warning not in self._logged:
                    self._logged.add(warning)
                    _log.warning("%s", warning)


def refuse_chosen_inputs(agents: Mapping[str, Agent]) -> None:
    """Raise `ConfigError` if a model could choose an input that one of `agents` hides. They have all started."""
    for name, agent in agents.items():
        for hidden in hidden_inputs_of(agent):
            if choices := [*_choices(name, hidden, agents)]:
                raise ConfigError(f"agent {name}", f"it hides the input {hidden!r}, but {'. Also, '.join(choices)}")


def _choices(first: str, hidden: str, agents: Mapping[str, Agent]) -> Iterator[str]:
    """Describe each tool by which a model that works for `first` could choose the input `hidden`."""
    for name, path in _paths_from(first, hidden, agents).items():
        for tool in agents[name].converge_traits.list_tools():
            if _has_property(tool.parameters, hidden):
                yield _choice(path, hidden, tool.name, agents[name])


def _unchecked_agents(first: str, hidden: str, agents: Mapping[str, Agent]) -> Iterator[str]:
    """Yield a warning for each agent that works for `first` in another process, where its tools are not known."""
    for name in _paths_from(first, hidden, agents):
        for other, asked in agents[name].converge_traits.list_agents().items():
            if not _agents_for(other, agents) and _may_choose(asked, hidden_inputs_of(agents[name])):
                problem = f"{other}, which {name} can ask, does not run here, so its tools cannot be checked"
                yield f"{first} hides the input {hidden!r}, but {problem}; add hidden=[{hidden!r}] to {other}"


def _paths_from(first: str, hidden: str, agents: Mapping[str, Agent]) -> dict[str, list[str]]:
    """Return, by name, the agents on the way from `first` to itself and to each agent that its model can reach."""
    paths = {first: [first]}
    waiting = [first]
    while waiting:
        name = waiting.pop(0)
        for other in agents[name].converge_traits.list_agents():
            for found in _agents_for(other, agents):
                # One that hides the input too has a check of its own.
                if found not in paths and hidden not in hidden_inputs_of(agents[found]):
                    paths[found] = [*paths[name], found]
                    waiting.append(found)
    return paths


def _may_choose(asked: object, hidden: Collection[str]) -> bool:
    """Return whether the added agent `asked` may have a model that can choose one of `hidden`. None is any agent."""
    if asked is None:
        return True
    untyped = getattr(asked, "_agent", asked)  # after `returning`
    hides_them_too = {*getattr(asked, "hidden", ())}.issuperset(hidden)
    return getattr(untyped, "_is_model", True) and not hides_them_too


def _choice(path: list[str], hidden: str, tool: str, agent: Agent) -> str:
    if len(path) > 1:
        owner = f"the model of {path[-1]} can choose it for the tool {tool!r}"
        return f"{owner}; add hidden=[{hidden!r}] to {' and '.join(path[1:])}"
    advice = agent.converge_traits.hidden_advice
    return f"its model can choose it for the tool {tool!r}; {advice}"


def _agents_for(capability: str, agents: Mapping[str, Agent]) -> list[str]:
    return [name for name, agent in agents.items() if capability == _ANY or capability in agent.capabilities]


def _has_property(schema: object, name: str) -> bool:
    """Return whether a JSON schema has the property `name`, at any depth."""
    if isinstance(schema, list):
        return any(_has_property(part, name) for part in schema)
    if not isinstance(schema, dict):
        return False
    properties = schema.get("properties")
    if isinstance(properties, dict) and name in properties:
        return True
    return _has_property([*schema.values()], name)
