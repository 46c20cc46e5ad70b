"""What the host application has chosen."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from converge.app import App, Handle


class ChatAgent(Protocol):
    """What `App.add` returns, also after `options` or `returning`."""

    name: str
    hidden: tuple[str, ...]

    def options(self, *args: Any, **options: Any) -> ChatAgent:
        """Return the agent with options for its tasks."""

    def submit(self, objective: str, /, **inputs: object) -> Handle[object]:
        """Submit a task."""

    def handle(self, task_id: str) -> Handle[object]:
        """Return the handle of a stored task."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The arguments of `chat_api`."""

    app: App
    agent: ChatAgent
    may_approve: frozenset[str]
    tool_results: bool
    max_text_bytes: int
    max_file_bytes: int
