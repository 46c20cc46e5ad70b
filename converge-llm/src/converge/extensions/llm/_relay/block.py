"""`relay`: the `with` block in which a task has a base URL of its own.

A block that raises drops its last reply, which may be the cause. It keeps the reply if the reason is unrelated: a
cancellation, `Retry`, a used-up budget, a vendor's outage or a lack of credit.
"""

import asyncio
import re
import socket
from concurrent.futures import Future
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from converge.app import GiveUp, current_call, current_journal
from converge.extensions.llm._budgets.reservation import RelayTraffic, relay_traffic
from converge.extensions.llm._guard.http import is_in_task, warn_of_thread
from converge.extensions.llm._guard.pool_threads import follow_submitters
from converge.extensions.llm._providers.blocking_chat import blocking_loop
from converge.extensions.llm._providers.clients.addresses import new_relay_path
from converge.extensions.llm._relay.server import serving
from converge.extensions.llm._relay.tools import called_tools
lazy from converge.extensions.llm._agent.budget import Budget
lazy from converge.extensions.llm._relay.calls import RelayedCalls
lazy from converge.extensions.llm._relay.inner_call import relay_owner

_TIMESTAMP: Final = r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d[\d:.+Z-]*"


def relay(base_url: str, *, prices: Budget | None = None, ignore: str | None = _TIMESTAMP) -> Relay:
    """Return a context manager, for `with` or `async with`, whose value is a URL to use in place of `base_url`.

    Model calls to that URL are charged to the running task, end with the block, and are not paid again by the task's
    next attempt. Text that matches the regular expression `ignore`, by default an ISO timestamp, does not tell requests
    apart. `prices` override the list prices. Outside a task, the value is `base_url` itself.

    Leaving the block raises `OverBudget` if a call was refused, and `ProviderError` if the last call has failed. It
    raises `GiveUp` if a request has offered a tool that needs approval.

    A request is known by its JSON body, and by how many equal ones came before it. If parallel requests differ only in
    a timestamp, give `ignore=None`, or they may swap replies. A call is charged once, even if an adapter, a provider or
    a guarded client sends it here.

    The server listens on 127.0.0.1 under a secret path, forwards only to `base_url`, and follows no redirect. If you
    set `HTTP_PROXY`, add 127.0.0.1 to `NO_PROXY`. It cannot serve a client that signs its requests for AWS. It
    passes on whatever key the client sends, so give a framework's client the key that is meant for `base_url`.

    The relay stores each whole reply, but only a hash of its request, and no header or API key. The replies and the
    results of `once` tools are deleted with their task. `converge retry` reuses them, unless you give `--fresh`. If the
    block raises, the last reply is dropped, unless the vendor has failed with a status other than 400 and 422. If a
    stored reply calls a tool without `once`, the log names that tool. Under `may`, each `once` tool must be listed
    without limits.
    """
    parts = urlsplit(str(base_url))
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.query or parts.fragment:
        raise ValueError('relay() takes the base URL of an API, without a query, such as "https://api.openai.com/v1"')
    return Relay(parts.geturl(), prices, None if ignore is None else re.compile(ignore))


class Relay:
    """See `relay`. The server has an event loop of its own, since a framework may block that of the task."""

    def __init__(self, base_url: str, prices: Budget | None, ignore: re.Pattern[str] | None) -> None:
        self._base_url = base_url
        self._prices = prices
        self._ignore = ignore
        self._serving: Future[None] | None = None

    def __enter__(self) -> str:
        if not is_in_task():
            warn_of_thread("relay() is used")
            return self._base_url
        if _is_in_workflow():
            raise GiveUp("relay() cannot be in the body of a workflow, which is replayed; move it into an @app.step")
        if self._serving is not None:
            raise RuntimeError("a relay serves one block; call relay() again for the next")
        follow_submitters()  # so that a `once` tool in a framework's pool finds this block
        self._token = called_tools.set(called_tools.get(set()))
        self._owner_token = relay_owner.set(current_call()._once_key)
        self._traffic_token = relay_traffic.set(relay_traffic.get(RelayTraffic()))
        self._left: Future[BaseException | None] = Future()  # has the error of the block
        listener = socket.create_server(("127.0.0.1", 0))
        secret_path = new_relay_path(self._base_url)
        url = f"http://127.0.0.1:{listener.getsockname()[1]}{secret_path}"
        loop = blocking_loop()
        assert loop is not None
        self._serving = asyncio.run_coroutine_threadsafe(self._serve(listener, secret_path), loop)
        return url

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self._serving is not None:
            self._leave(error)
            self._serving.result()

    async def __aenter__(self) -> str:
        return self.__enter__()

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if self._serving is not None:
            self._leave(error)
            await asyncio.shield(asyncio.wrap_future(self._serving))

    def _leave(self, error: BaseException | None) -> None:
        self._left.set_result(error)
        with suppress(ValueError):  # an async generator is closed in another context
            called_tools.reset(self._token)
            relay_owner.reset(self._owner_token)
            relay_traffic.reset(self._traffic_token)

    async def _serve(self, listener: socket.socket, secret_path: str) -> None:
        with listener:
            calls = RelayedCalls(self._base_url, self._prices, self._ignore)
            async with calls.client, serving(listener, secret_path, calls.answer):
                error = await asyncio.wrap_future(self._left)
        await calls.end(error)


def _is_in_workflow() -> bool:
    try:
        current_journal()
    except RuntimeError:
        return False
    return True
