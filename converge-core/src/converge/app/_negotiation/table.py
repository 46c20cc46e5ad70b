"""What the parties of `negotiate` see."""

from dataclasses import dataclass, field
from typing import cast

from converge.app._negotiation.parties import Party
from converge.app._negotiation.turn import Turn  # noqa: TC001  # msgspec reads the hints of the fields
lazy from converge.app._negotiation.parties import Asked, Limit


@dataclass
class Table[T]:
    """A negotiation so far: what a party gets in its turn, and what `negotiate` returns."""

    about: str
    offer: T | None = None
    """The latest terms that were offered."""
    accepted_by: dict[str, str] = field(default_factory=dict)
    """The parties that stand behind `offer`, each with the id of the task in which it said so."""
    turns: list[tuple[str, Turn[T]]] = field(default_factory=list)
    """Each turn with the name of its party, oldest first."""
    parties: list[str] = field(default_factory=list)
    """Their names, in the order of their turns."""
    speaker: str | None = None
    """The name of the party whose turn it is; None at the end."""
    agreed: T | None = None
    """At the end, the terms that all have accepted."""
    reason: str | None = None
    """At the end, why nothing was agreed."""

    async def ask(self, agent: Asked, kind: object, *, limit: Limit[T] | None = None) -> Turn[T]:
        """Let `agent` take this turn, for a party that keeps its model and its `limit` to itself, such as a guest.

        `kind` is the type of the terms. The turn is `leave` if the agent makes no valid move within its limit.
        Raises `TaskFailed` if the agent's task fails.
        """
        answer = await Party(agent, cast("type[T]", kind), limit).ask(self)
        return answer.turn
