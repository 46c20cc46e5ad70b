"""Bills the embeddings that pass a guarded client or the relay. They are sent once, and unchanged."""

import json
from typing import Any
lazy from collections.abc import Awaitable, Callable

lazy from httpx2 import Request, Response

from converge.extensions.llm._budgets.reservation import is_in_call, is_relay, needs_charge
from converge.extensions.llm._guard.direct_call import DirectCall
from converge.extensions.llm._guard.tap import Tap
from converge.extensions.llm._guard.wire import WireRequest


def may_be_embedding(request: Request) -> bool:
    """Return whether `request` may ask for embeddings that a task has yet to be charged for."""
    if request.method != "POST" or not request.url.path.endswith("/embeddings"):
        return False
    is_billed_elsewhere = is_in_call() or is_relay(str(request.url))
    return needs_charge() and not is_billed_elsewhere


def embedding_in(request: Request) -> WireRequest | None:
    """Return the call that `request` makes, once it has been read. None if it names no model."""
    try:
        body = json.loads(request.content)
    except ValueError:
        return None
    if not isinstance(body, dict):
        return None
    # Azure names the model in the path.
    has_model = "model" in body or "/deployments/" in request.url.path
    return WireRequest.of_sdk("/embeddings", body) if has_model else None


async def send_embedding(
    wire: WireRequest, send: Callable[..., Awaitable[Response]], request: Request, **options: Any
) -> Response:
    """Return the response to `request`, and bill it. Raises `OverBudget` if a budget is used up."""
    call = DirectCall(wire, request.url)
    await call.abegin()
    try:
        response = await send(request, **options)
    except BaseException as error:
        await call.afail(error)
        raise
    if response.is_success:
        await call.atake(Tap(wire, response, is_stream=False))
    return response


def send_embedding_blocking(
    wire: WireRequest, send: Callable[..., Response], request: Request, **options: Any
) -> Response:
    """Like `send_embedding`."""
    call = DirectCall(wire, request.url)
    call.begin()
    try:
        response = send(request, **options)
    except BaseException as error:
        call.fail(error)
        raise
    if response.is_success:
        call.take(Tap(wire, response, is_stream=False))
    return response
