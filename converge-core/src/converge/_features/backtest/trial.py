"""The findings about one chosen task, which the reruns of that task and of its subtasks share."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from attrs import Factory, define

from converge.app._endings import GiveUp

if TYPE_CHECKING:
    from collections.abc import Callable

    from converge._features.durable.replay import Replay
    from converge.core._hidden import HiddenValues


class Mode(Enum):
    """What a trial is for."""

    COMPARE = auto()
    """Models are asked, and the calls are compared."""
    REBUILD = auto()
    """An earlier turn of a chat gets its recorded replies, so that it saves its history once more."""
    LIST_NAMES = auto()
    """The recorded replies are used, and nothing runs. This finds the tools that only a request shows."""


@define
class Totals:
    """What all trials together have spent and have left out."""

    requests: int = 0
    unsent_requests: int = 0
    cost: float = 0.0
    has_unknown_cost: bool = False
    not_run: set[str] = Factory(set)
    seen_names: set[str] = Factory(set)
    """The steps, tools and checks that the program has called or has offered to a model."""


class Trial:
    """Once it is stopped, no call of its reruns gets an outcome."""

    def __init__(self, mode: Mode, hidden: HiddenValues) -> None:
        self.mode = mode
        self.hidden = hidden
        self.differences: list[str] = []
        """How the effects would differ."""
        self.remarks: list[str] = []
        """The differences that fail nothing."""
        self.problem: str | None = None
        """Why the task cannot be compared."""
        self.is_stopped = False
        self.has_sent_request = False
        self.list_unreached: list[Callable[[], list[str]]] = []
        """For each rerun, a function that names the recorded effects which it has not made."""
        self.replays: list[Replay] = []

    def stop_at(self, difference: str) -> None:
        """Stop with a finding, since nobody knows what the world would have answered."""
        if self.is_stopped:
            return
        self.differences.append(difference)
        if unreached := [text for listing in reversed(self.list_unreached) for text in listing()]:
            self.differences.append(f"stopped there; the past went on to {', '.join(unreached)}")
        self.stop()

    def skip(self, problem: str) -> None:
        """Stop without a verdict, unless a finding has stopped the trial already."""
        if not self.is_stopped:
            self.problem = problem
            self.stop()

    def stop(self) -> None:
        """End the attempts of all reruns, even if their bodies catch errors."""
        self.is_stopped = True
        for replay in self.replays:
            replay.fail(GiveUp(self.problem or "the backtest has stopped this task"))
