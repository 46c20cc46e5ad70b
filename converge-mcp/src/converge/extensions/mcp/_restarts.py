"""Telling a model that a server which its task or session has used was started again, and has lost its state.

Each start of a server has a random *start id*. A task keeps the id of the start that it has used last in the store, so
that it also notices a restart after it has moved to another process. Its session keeps that id too, for the
session's next task.

The notice is a part of the result or the error of the call. The journal therefore records it, and any release replays
it as it does any other result.
"""

import logging
from functools import partial
from typing import Final, cast
lazy from collections.abc import Awaitable, Callable, Collection

from converge.extensions.mcp._calls import call_in_progress
from converge.extensions.mcp._connection import ServerUse
from converge.extensions.mcp._errors import MCPServerUnavailable, MCPToolError
lazy from converge.core.plain import Plain

_STARTS: Final = "mcp-starts"
"""A task's attachment, and a session's note. Each has a start id for each server used, under the name of one tool.

A tool's name stands for its server, because a deploy may change the path or the arguments of a command.
"""

_NOTICE_KEY: Final = "server_restarted"
_log = logging.getLogger(__name__)


class RestartNotices:
    """Adds the notice to the calls of one server, which has the `tool_names`. Create it where the server is opened."""

    def __init__(self, label: str, tool_names: Collection[str]) -> None:
        self._label = label
        self._tool_names = frozenset(tool_names)
        opener = call_in_progress()
        self._opener_key = None if opener is None else opener._once_key
        self._notice = (
            f"Note: {label} has been restarted since your last call of it, and has lost its state, such as open pages "
            "or logins. This call went to the new server. Set up again what you still need."
        )

    async def run(self, tool_name: str, send: Callable[[ServerUse], Awaitable[Plain]]) -> Plain:
        """Return the result of `send`, or raise its error. Either has the notice if the model is due one."""
        use = ServerUse()
        call = call_in_progress()
        task = None if call is None else call._task
        if task is None or not task.is_read_by_model:  # a program relies on the form of a result
            return await send(use)
        if call is not None and call._once_key == self._opener_key:  # this tool knows that its own server is new
            return await send(use)

        try:
            start_of_task = self._start_id_in(await task.read_attachment(_STARTS))
            last_start_id = start_of_task or self._start_id_in(await task.read_session_note(_STARTS))
        except Exception as error:  # noqa: BLE001  # a store may raise anything; the next call compares the ids
            _log.warning("task %s: cannot find out whether %s was restarted: %s", task.id, self._label, error)
            return await send(use)

        async def note_use() -> bool:
            """Store the start that the call has reached. Return whether the task or session last used another."""
            if use.start_id in (None, start_of_task):
                return False
            change = partial(self._with_start_id, tool_name, use.start_id)
            try:
                await task.update_attachment(_STARTS, change)
                if use.start_id != last_start_id:
                    await task.update_session_note(_STARTS, change)
            except Exception as error:  # noqa: BLE001  # as above; the tool has run, so its result must not be lost
                _log.warning("task %s: cannot store that it has used %s: %s", task.id, self._label, error)
            return last_start_id not in (None, use.start_id)

        # A cancelled call stores nothing: its model gets no text from here, so the next call has to tell it.
        try:
            result = await send(use)
        except (MCPToolError, MCPServerUnavailable, TimeoutError) as error:
            if await note_use():
                raise type(error)(f"{self._notice}\n\n{error}") from None
            raise
        return self._with_notice(result) if await note_use() else result

    def _start_id_in(self, stored: Plain) -> str | None:
        start_ids = cast("dict[str, str]", stored or {})
        return next((start_id for name, start_id in start_ids.items() if name in self._tool_names), None)

    def _with_start_id(self, tool_name: str, start_id: str | None, stored: Plain) -> Plain:
        start_ids = cast("dict[str, Plain]", stored or {})
        of_other_servers = {name: other for name, other in start_ids.items() if name not in self._tool_names}
        return {**of_other_servers, tool_name: start_id}

    def _with_notice(self, result: Plain) -> Plain:
        """Return `result` with the notice at its start, which stays when a long result is cut.

        A text, a dict and a list keep their type, because a tool of the program may pass the result on.
        """
        if isinstance(result, str):
            return f"{self._notice}\n\n{result}"
        if isinstance(result, list):
            return [self._notice, *result]
        if isinstance(result, dict) and _NOTICE_KEY not in result:
            return {_NOTICE_KEY: self._notice, **result}
        return {_NOTICE_KEY: self._notice, "result": result}
