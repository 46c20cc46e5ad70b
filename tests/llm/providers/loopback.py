"""One server on loopback that answers as the three vendors do, and as they fail."""

import json
import threading
from collections import deque

from attrs import frozen

from converge.extensions.llm.testing._server import LoopbackServer, Raw, Seen
from converge.testing.llm import Answer, Failure
from tests.llm.providers.wires import Wire

__all__ = ["Cut", "LoopbackVendor", "Raw", "Seen"]

_MOST_HANG_SEC = 60
_STATUSES = {"rate_limited": 429, "overloaded": 503, "rejected": 400, "no_key": 401}


@frozen
class Cut:
    """The stream of `answer`, of which the first `events` are sent; then the connection ends."""

    answer: Answer
    events: int


class LoopbackVendor(LoopbackServer):
    """The three vendors, each below a path of its own. `will` says what is answered; what is asked is in `seen`."""

    def __init__(self, vendor: str) -> None:
        super().__init__()
        self.vendor = vendor
        self.seen: list[Seen] = []
        self._script: deque[Answer | Failure | Raw | Cut] = deque()
        self._lock = threading.Lock()

    @property
    def url(self) -> str:
        root = f"{self.root}/{self.vendor}"
        return f"{root}/v1" if self.vendor == "openai" else root

    def will(self, *outcomes: Answer | Failure | Raw | Cut) -> None:
        self._script.extend(outcomes)

    def asked(self) -> bool:
        """Whether a request has arrived."""
        return bool(self.seen)

    def _next(self, seen: Seen) -> Answer | Failure | Raw | Cut:
        with self._lock:
            self.seen.append(seen)
            return self._script.popleft() if self._script else Raw(b"nothing more is scripted", "text/plain", 418)

    def respond(self, seen: Seen) -> Raw | None:
        outcome, wire = self._next(seen), Wire(seen.path.split("/")[1])
        if isinstance(outcome, Raw):
            return outcome
        if isinstance(outcome, Cut):
            return _stream(wire.events(outcome.answer)[: outcome.events])
        if isinstance(outcome, Failure):
            return self._fail(wire, outcome, seen)
        if seen.body.get("stream"):
            return _stream(wire.events(outcome))
        return Raw(json.dumps(wire.whole(outcome)).encode())

    def _fail(self, wire: Wire, failure: Failure, seen: Seen) -> Raw | None:
        streamed = seen.body.get("stream")
        if failure.kind in _STATUSES:
            return _refusal(wire, failure, seen.headers)
        if failure.kind == "hang":
            self.closing.wait(_MOST_HANG_SEC)
            return None
        if failure.kind == "garbage":
            if streamed:
                return _stream([b"data: {this is no json\n\n", b"event: message_start\ndata: {nor this\n\n"])
            return Raw(b"<html>this is no json")
        if streamed:
            events = wire.events(Answer("a text that breaks off"))
            return _stream(events[: len(events) // 2])
        text = json.dumps(wire.whole(Answer("a text that breaks off"))).encode()
        return Raw(text[: len(text) // 2], missing=len(text) - len(text) // 2)


def _refusal(wire: Wire, failure: Failure, headers: dict[str, str]) -> Raw:
    status = _STATUSES[failure.kind]
    key = headers.get("x-api-key") or headers.get("authorization", "").removeprefix("Bearer ")
    text = f"Incorrect API key provided: {key}." if failure.kind == "no_key" else "Not now."
    more = {} if failure.retry_after is None else {"Retry-After": failure.retry_after}
    return Raw(json.dumps(wire.error(status, text)).encode(), status=status, headers=more)


def _stream(events: list[bytes]) -> Raw:
    return Raw(b"".join(events), "text/event-stream", headers={"Connection": "close"})
