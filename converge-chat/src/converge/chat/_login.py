"""Asking the host application who is logged in."""

import asyncio
import inspect
import logging
from http import HTTPStatus
lazy from collections.abc import Awaitable, Callable

from starlette.concurrency import run_in_threadpool
lazy from starlette.requests import Request

from converge.chat._refusal import Refusal
from converge.chat._team import Team
from converge.chat._user import ChatUser
lazy from converge.app import App
lazy from converge.chat._settings import ChatAgent

type UserFunction = Callable[[Request], str | ChatUser | Awaitable[str | ChatUser | None] | None]

_log = logging.getLogger("converge.chat")


class Login:
    """Calls the host's `function`, for a chat with `agent`."""

    def __init__(self, function: UserFunction, app: App, agent: ChatAgent | Team) -> None:
        self._app = app
        self._function = function
        self._agent = agent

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
            found = ChatUser(found)
        if not isinstance(found, ChatUser):
            raise TypeError(f"chat_api: user must return a str, a ChatUser or None, not {type(found).__name__}")
        check_inputs(found, self._agent)
        await self._check_tenant(found)
        return found

    async def _check_tenant(self, user: ChatUser) -> None:
        """Raise `Refusal` if the id of `user` is another tenant's, whose threads it would open."""
        tenant = user.grant.get("tenant", self._agent._tenant)
        if tenant is None:
            return
        refusal = await asyncio.to_thread(self._app._claim_user_id, user.id, tenant)
        if refusal is not None:
            _log.warning("the user %r of the tenant %r is refused: %s", user.id, tenant, refusal)
            raise Refusal(refusal, HTTPStatus.FORBIDDEN)


def check_inputs(user: ChatUser, agent: ChatAgent | Team) -> None:
    """Raise `ValueError` if the model of `agent` would see an input of `user`, or a workflow would lack one."""
    if isinstance(agent, Team):
        agent.check_inputs(user.inputs)
        return
    for name in user.inputs:
        if agent._shows_input(name):
            raise ValueError(
                f"the model of {agent.name} would see the input {name!r} of a ChatUser; give app.add "
                f"hidden=[{name!r}]. To tell the model, use a function in its instructions"
            )
