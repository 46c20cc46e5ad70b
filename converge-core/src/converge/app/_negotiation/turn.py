"""What a party of `negotiate` answers."""

from dataclasses import dataclass
from typing import Literal


# A model reads this docstring, in the schema of its answer.
@dataclass
class Turn[T]:
    """One move in a negotiation. Only an offer has `terms`. All parties read what you `say`."""

    move: Literal["offer", "accept", "comment", "leave"]
    terms: T | None = None
    say: str = ""
