"""Asking the host application who is logged in."""

from __future__ import annotations

import inspect
import logging
from http import HTTPStatus
from typing import TYPE_CHECKING, TypeAlias

from starlette.concurrency import run_in_threadpool

from converge.chat._refusal import Refusal
from converge.chat._user import ChatUser

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from starlette.requests import Request

UserFunction: TypeAlias = "Callable[[Request], str | ChatUser | Awaitable[str | ChatUser | None] | None]"
_log = logging.getLogger("converge.chat")


class Login:
    """Calls the host's `function`, for an agent with these `hidden` inputs."""

    def __init__(self, function: UserFunction, hidden: Iterable[str]) -> None:
        self._function = function
        self._known_inputs = set(hidden)  # and those that it has warned of

    async def user_of(self, request: Request) -> ChatUser:
        """Return who has sent the request, or raise `Refusal`."""
        found: object
        if inspect.iscoroutinefunction(self._function):
            found = self._function(request)
        else:  # it may block. This pool is not that of the store's calls, so open answers go on meanwhile.
            found = await run_in_threadpool(self._function, request)
        if inspect.isawaitable(found):
            found = await found
        if found is None or found == "":
            raise Refusal("you are not logged in; log in and try again", HTTPStatus.UNAUTHORIZED)
        if isinstance(found, str):
            return ChatUser(found)
        if not isinstance(found, ChatUser):
            raise TypeError(f"chat_api: user must return a str, a ChatUser or None, not {type(found).__name__}")
        for name in found.inputs.keys() - self._known_inputs:
            self._known_inputs.add(name)
            _log.warning("a model can see the input %r of a ChatUser; to hide it, give app.add hidden=[%r]", name, name)
        return found
