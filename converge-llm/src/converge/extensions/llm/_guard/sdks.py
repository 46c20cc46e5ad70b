"""Hooks in OpenAI's and Anthropic's SDKs, which bill the model calls that nothing else bills.

Within an attempt of a `ModelCall`, they only tell that call what the vendor has reported. They hook the SDKs and not
httpx, where a post to a shop's own `/messages` would look like a model call. If they do not fit a release, the log says
so, and no task fails.

The hooks ask each stream for its token counts, and hide the extra chunk from the program.
"""

import importlib
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from copy import copy
from functools import wraps
from typing import Any, Final, Self
lazy from collections.abc import Awaitable, Callable, Iterator

from converge.extensions.llm._budgets.reservation import is_relay, needs_charge
from converge.extensions.llm._guard.direct_call import DirectCall
from converge.extensions.llm._guard.hook_checks import find_dead_hook
from converge.extensions.llm._guard.pool_threads import find_submitter, follow_submitters
from converge.extensions.llm._guard.tap import Listener, Tap, current_listener
from converge.extensions.llm._guard.wire import WireRequest, guarded_clients
from converge.extensions.llm._providers.usage import as_dict

_INVALID_REQUEST: Final = (400, 422)  # HTTP statuses
_sending: ContextVar[_SdkCall | None] = ContextVar("converge_llm_sdk_call", default=None)


class _SdkCall:
    """One call of a model through an SDK, with the SDK's own retries. Either `listener` or `direct` charges it."""

    def __init__(self, request: WireRequest, listener: Listener | None, direct: DirectCall | None) -> None:
        self.request = request
        self.listener = listener
        self.direct = direct
        self.asks_for_usage = request.hides_usage and (listener is None or listener.asks_for_usage)
        self.has_response = False

    @classmethod
    def of(cls, client: Any, options: Any) -> Self | None:  # noqa: ANN401  # classes of two SDKs
        """Return the call that `client` makes with `options`. None if it is no model call, or not ours to bill."""
        if (submitter := find_submitter()) is not None:
            # In a thread without context, a guarded client bills nothing.
            return submitter.run(cls._for_caller, client, options, is_guarded=False)
        return cls._for_caller(client, options, is_guarded=client._client in guarded_clients)

    @classmethod
    def _for_caller(cls, client: Any, options: Any, *, is_guarded: bool) -> Self | None:  # noqa: ANN401  # as above
        listener = current_listener.get()
        if listener is not None and not listener.is_open:
            listener = None
        is_wanted = listener is not None or needs_charge()
        if not is_wanted or options.method.lower() != "post":
            return None
        request = WireRequest.of_sdk(options.url, as_dict(options.json_data) | as_dict(options.extra_json))
        if request is None:
            return None
        if listener is not None:
            return cls(request, listener, None)
        is_billed_on_the_way = is_guarded or is_relay(str(client.base_url))
        if is_billed_on_the_way and (request.is_chat or request.api == "embeddings"):
            return None
        return cls(request, None, DirectCall(request, client.base_url))

    def options_to_send(self, options: Any) -> Any:  # noqa: ANN401  # as above
        """Return `options`, or a copy of them that asks a stream for its usage."""
        if not self.asks_for_usage:
            return options
        changed = copy(options)
        stream_options = as_dict(self.request.body.get("stream_options")) | {"include_usage": True}
        changed.extra_json = as_dict(options.extra_json) | {"stream_options": stream_options}
        return changed

    def stop_asking_for_usage(self, error: Exception) -> bool:
        """Return whether the server may have rejected only our question for the usage, and drop that question."""
        if not self.asks_for_usage or getattr(error, "status_code", None) not in _INVALID_REQUEST:
            return False
        self.asks_for_usage = False
        return True

    def tap(self, response: Any, *, is_stream: bool) -> Tap | None:  # noqa: ANN401  # of httpx or httpx2
        """Return the tap of a `response` that the vendor bills, or None."""
        is_real = isinstance(getattr(response, "status_code", None), int) and isinstance(response.is_closed, bool)
        if not is_real or not response.is_success:  # a test may give the SDK a mock
            return None
        self.has_response = True
        tap = Tap(self.request, response, is_stream=is_stream, drops_usage=self.asks_for_usage)
        if self.listener is not None:
            self.listener.taps.append(tap)
        return tap


@contextmanager
def _sending_for(call: _SdkCall | None) -> Iterator[None]:
    """Enclose an SDK's `request`, so that the hook of `_process_response` finds its call, and not one around it."""
    token = _sending.set(call)
    try:
        yield
    finally:
        with suppress(ValueError):  # the event loop has ended
            _sending.reset(token)


def is_billed_by_hooks() -> bool:
    """Return whether the calling code sends a request of an SDK that these hooks bill."""
    return _sending.get() is not None


def hook_openai() -> None:
    """Add the hooks to OpenAI's SDK."""
    _hook("openai._base_client")


def hook_anthropic() -> None:
    """Add the hooks to Anthropic's SDK."""
    _hook("anthropic._base_client")


def _hook(module_name: str) -> None:
    module = importlib.import_module(module_name)
    hooks: dict[tuple[str, str], Callable[[Any], Any]] = {
        ("SyncAPIClient", "request"): _billing_request,
        ("SyncAPIClient", "_process_response"): _tapping_response,
        ("AsyncAPIClient", "request"): _billing_async_request,
        ("AsyncAPIClient", "_process_response"): _tapping_async_response,
    }
    if (problem := find_dead_hook({f"{module_name}:{kind}.{name}": module_name for kind, name in hooks})) is not None:
        raise RuntimeError(problem)
    follow_submitters()
    for (kind, name), hook in hooks.items():
        client_class = getattr(module, kind)
        original = getattr(client_class, name)
        setattr(client_class, name, wraps(original)(hook(original)))


def _billing_request(original: Callable[..., object]) -> Callable[..., object]:
    def send(call: _SdkCall, request: Callable[[Any], object], options: object) -> object:
        with _sending_for(call):
            try:
                return request(call.options_to_send(options))
            except Exception as error:
                if not call.stop_asking_for_usage(error):
                    raise
            return request(options)

    def request(client: object, cast_to: object, options: object, *args: Any, **kwargs: Any) -> object:
        call = _SdkCall.of(client, options)
        if call is None:
            with _sending_for(None):
                return original(client, cast_to, options, *args, **kwargs)
        if call.direct is not None:
            call.direct.begin()
        failure = None
        try:
            return send(call, lambda sent: original(client, cast_to, sent, *args, **kwargs), options)
        except BaseException as error:
            failure = error
            raise
        finally:
            if call.direct is not None and not call.has_response:
                call.direct.fail(failure)

    return request


def _billing_async_request(original: Callable[..., Awaitable[object]]) -> Callable[..., object]:
    async def send(call: _SdkCall, request: Callable[[Any], Awaitable[object]], options: object) -> object:
        with _sending_for(call):
            try:
                return await request(call.options_to_send(options))
            except Exception as error:
                if not call.stop_asking_for_usage(error):
                    raise
            return await request(options)

    async def request(client: object, cast_to: object, options: object, *args: Any, **kwargs: Any) -> object:
        call = _SdkCall.of(client, options)
        if call is None:
            with _sending_for(None):
                return await original(client, cast_to, options, *args, **kwargs)
        if call.direct is not None:
            await call.direct.abegin()
        failure = None
        try:
            return await send(call, lambda sent: original(client, cast_to, sent, *args, **kwargs), options)
        except BaseException as error:
            failure = error
            raise
        finally:
            if call.direct is not None and not call.has_response:
                await call.direct.afail(failure)

    return request


def _tapping_response(original: Callable[..., object]) -> Callable[..., object]:
    def process_response(client: object, **kwargs: Any) -> object:
        call = _sending.get()
        tap = None if call is None else call.tap(kwargs.get("response"), is_stream=bool(kwargs.get("stream")))
        if call is not None and tap is not None:
            if call.direct is not None:
                call.direct.take(tap)
            elif not tap.is_complete:
                tap.follow()
        return original(client, **kwargs)

    return process_response


def _tapping_async_response(original: Callable[..., Awaitable[object]]) -> Callable[..., object]:
    async def process_response(client: object, **kwargs: Any) -> object:
        call = _sending.get()
        tap = None if call is None else call.tap(kwargs.get("response"), is_stream=bool(kwargs.get("stream")))
        if call is not None and tap is not None:
            if call.direct is not None:
                await call.direct.atake(tap)
            elif not tap.is_complete:
                tap.afollow()
        return await original(client, **kwargs)

    return process_response
