"""The tool call for which a server is asked. A program may also run an `MCPTool` outside any call."""

import uuid

from attrs import frozen

from converge.core.tools import ToolCall, current_call


@frozen
class Owner:
    """Whose state a call may see if the server has no `per`. With neither a user nor a session, that of the app."""

    user: str | None = None
    session: str | None = None
    """Only set without a user."""


async def owner_of(call: ToolCall | None) -> Owner:
    """Return the user of `call`, which is the current one, or else its session."""
    if call is None:
        return Owner()
    if call.user is not None:
        return Owner(user=call.user)
    return Owner(session=await session_of(call))


async def session_of(call: ToolCall) -> str | None:
    """Return the key of the session in which `call`, the current one, is made."""
    task = call._task
    return None if task is None else await task.find_session()


def call_in_progress() -> ToolCall | None:
    """Return `current_call()`, or None outside a call."""
    try:
        return current_call()
    except RuntimeError:
        return None


def call_without_user(tool: str) -> ToolCall:
    """Return a call of `tool` that belongs to no task."""
    return ToolCall(tool, agent_id="", call_id=str(uuid.uuid4()))
