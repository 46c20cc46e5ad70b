"""Admission policies, which decide who may join a pool."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from typing import Any, ClassVar

from attrs import field, frozen

from converge.core._describe import class_name, describe_answer
from converge.core._keys.names import is_fingerprint
from converge.plugins import Secret
from converge.policy._common import NoOptions, check_agent_id, describe_error
from converge.policy._scrypt import check_verifier, make_verifier, verifies
from converge.policy.errors import PolicyOptionError

__all__ = [
    "AdmissionPolicy",
    "OpenAdmission",
    "TokenAdmission",
    "UnrestoredAdmission",
    "WhitelistAdmission",
    "admits",
]

_log = logging.getLogger(__name__)


class AdmissionPolicy(ABC):
    """Decides who may join. To write one, implement `can_admit`; it may be called from any thread.

    To be found by name and restored after a restart, a policy also needs `converge_options`, an attrs class whose
    fields are the arguments of the constructor, `to_options()`, and an entry point in the group `converge.admission`.
    """

    depends_on_members: ClassVar[bool] = True
    """Whether the answer may depend on `context["members"]`. If so, it is asked again when others join meanwhile."""

    @abstractmethod
    def can_admit(self, agent_id: str, context: Mapping[str, Any]) -> bool:
        """Return whether the agent may join.

        `agent_id` is the id of the agent's key. Its name, such as `ann`, is `context["name"]`, if it has one.

        `context` also has `pool_id`, `members` (a frozenset with the id of one key of each other member), and `token`,
        which is None when the agent gave none. The agents of a run give the policy's own option `token`, if that is a
        `Secret`. An agent joins only if it was admitted with exactly the members that the pool has at that moment, so a
        policy can limit their number.

        Only True admits. Any other answer, and any exception, denies.
        """


def admits(policy: AdmissionPolicy, agent_id: str, context: Mapping[str, object]) -> bool:
    """Return whether `policy` admits the agent. An exception or a non-bool result is logged, and denies."""
    try:
        answer: object = policy.can_admit(agent_id, context)
    except Exception as error:  # noqa: BLE001  # whatever a policy raises is a denial
        _log.warning("%r is not admitted: %s raised %s", agent_id, class_name(policy), describe_error(error, context))
        return False
    if isinstance(answer, bool):
        return answer
    _log.warning(
        "%r is not admitted: %s returned %s, not a bool", agent_id, class_name(policy), describe_answer(answer)
    )
    return False


@frozen
class OpenAdmission(AdmissionPolicy):
    """Admits every agent."""

    depends_on_members: ClassVar[bool] = False
    converge_options: ClassVar[type[NoOptions]] = NoOptions

    def to_options(self) -> dict[str, str]:
        """Return an empty dict: there are no options."""
        return {}

    def can_admit(self, agent_id: str, context: Mapping[str, object]) -> bool:
        """Always return True."""
        return True


@frozen
class _WhitelistOptions:
    """Options of `WhitelistAdmission`: the ids or names of the agents that may join."""

    agents: list[str]


def _agent_ids(value: object) -> frozenset[str]:
    if isinstance(value, str | bytes | Mapping) or not isinstance(value, Iterable):
        raise PolicyOptionError("WhitelistAdmission", "agents", f"is {value!r}; give a list of agent ids")
    return frozenset(check_agent_id("WhitelistAdmission", f"agents[{index}]", item) for index, item in enumerate(value))


@frozen
class WhitelistAdmission(AdmissionPolicy):
    """Admits the agents in the list. An id admits that key alone, and a name every key that is enrolled for it."""

    depends_on_members: ClassVar[bool] = False
    converge_options: ClassVar[type[_WhitelistOptions]] = _WhitelistOptions

    agents: frozenset[str] = field(converter=_agent_ids)

    def to_options(self) -> dict[str, list[str]]:
        """Return the agents, sorted."""
        return {"agents": sorted(self.agents)}

    def can_admit(self, agent_id: str, context: Mapping[str, object]) -> bool:
        """Return whether the agent is in the list."""
        if agent_id in self.agents:
            return True
        name = context.get("name") if context else None
        return isinstance(name, str) and name in self.agents and not is_fingerprint(name)


@frozen
class _TokenOptions:
    """Options of `TokenAdmission`: the `token`, by environment reference, or the `verifier` from `to_options()`."""

    token: Secret | None = None
    verifier: str | None = None


@frozen(init=False)
class TokenAdmission(AdmissionPolicy):
    """Admits agents that give the token, as `context["token"]`.

    Made from the token, or from the `verifier` that `to_options()` returned; give exactly one of them. The token itself
    is never kept: memory and store hold a salted scrypt verifier, so checking a token takes about 50 ms of a core. Two
    policies are equal when they have the same verifier. Raises `PolicyOptionError` (a ValueError) when the token is
    empty or longer than 4,096 bytes, or the verifier is malformed.
    """

    depends_on_members: ClassVar[bool] = False
    converge_options: ClassVar[type[_TokenOptions]] = _TokenOptions

    verifier: str = field(repr=False)

    def __init__(self, token: str | Secret | None = None, *, verifier: str | None = None) -> None:
        if (token is None) == (verifier is None):
            raise PolicyOptionError("TokenAdmission", "token", "or verifier must be given, but not both")
        name = "token" if verifier is None else "verifier"
        try:
            self.__attrs_init__(make_verifier(_token_text(token)) if verifier is None else check_verifier(verifier))
        except ValueError as error:
            raise PolicyOptionError("TokenAdmission", name, str(error)) from None

    def to_options(self) -> dict[str, str]:
        """Return the verifier; `TokenAdmission(**options)` is an equal policy."""
        return {"verifier": self.verifier}

    def can_admit(self, agent_id: str, context: Mapping[str, object]) -> bool:
        """Return whether `context["token"]`, a str or a `Secret`, is the token."""
        try:
            return verifies(self.verifier, _token_text(context.get("token")))
        except ValueError:
            return False


@frozen
class UnrestoredAdmission(AdmissionPolicy):
    """Admits nobody. Replaces a policy, stored as `name`, that could not be restored because of `reason`."""

    name: str
    reason: str

    def can_admit(self, agent_id: str, context: Mapping[str, object]) -> bool:
        """Log a warning and return False."""
        _log.warning(
            "%r is not admitted: the admission policy %r was not restored (%s); register it under converge.admission",
            agent_id, self.name, self.reason,
        )  # fmt: skip
        return False


def _token_text(token: object) -> str:
    if isinstance(token, Secret):
        return token.reveal()
    if isinstance(token, str):
        return token
    raise ValueError(f"is {type(token).__name__}; a token is a str or a Secret")
