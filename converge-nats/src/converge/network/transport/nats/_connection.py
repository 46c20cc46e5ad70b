"""A connection to NATS that outlasts reconnects and elections, and explains why it cannot be made."""

import asyncio
import json
import logging
import ssl
import time
from contextlib import suppress
from typing import Any
lazy from collections.abc import Awaitable, Callable, Collection

from nats import errors
from nats.aio.client import Client
lazy from nats.aio.msg import Msg
lazy from nats.aio.subscription import Subscription

from converge.network.transport.nats._options import connect_arguments
lazy from converge.network.transport.nats._options import NatsOptions

_REQUEST_SEC = 2.0
_RETRY_SEC = 0.2
_PING_SEC = 3  # a server that has vanished is left after three pings
_NO_JETSTREAM = {10039, 10076}  # for the account; on the server
_TEMPORARY = {10008, 10009, 10059, 10118}  # no leader; not the leader; the stream is missing; it is offline
_UNAVAILABLE = _TEMPORARY | _NO_JETSTREAM
_log = logging.getLogger("converge.network.transport.nats")


class Refused(ConnectionError):
    """JetStream answered with the error `code`; see https://github.com/nats-io/nats-server (`server/errors.json`)."""

    def __init__(self, code: int, description: str) -> None:
        super().__init__(f"NATS refused a request: {description} (error {code})")
        self.code = code


class TooLarge(ConnectionError):
    """A request exceeds the server's `max_payload`, and was not sent."""


class NatsConnection:
    """One client of nats-py. Raises only `ConnectionError`. Calls `on_change` once it has reconnected or is lost."""

    def __init__(self, options: NatsOptions, on_change: Callable[[], None]) -> None:
        self._options = options
        self._on_change = on_change
        self._client = Client()
        self._listeners: dict[Callable[[], None], str] = {}  # and their subjects
        self._subscriptions: dict[Callable[[], None], Subscription] = {}
        self._connect_by: float | None = None  # set during `open`
        self._is_closed = True
        self._failing_since: float | None = None
        self._last_error: Exception | None = None  # that the client has reported since the last answer
        self._epoch = 0  # without the reconnects of the present client
        self.down_since: float | None = None
        """The Unix time of the first failure since JetStream has last answered."""

    @property
    def epoch(self) -> int:
        """A number that grows whenever NATS may have lost data, and so may give out a sequence number again."""
        # nats-py counts a reconnect before it takes requests, but calls back only afterwards.
        return self._epoch + self._client.stats["reconnects"]

    def begin_epoch(self) -> None:
        """Act as after a reconnect, because NATS has lost data."""
        self._epoch += 1
        self._announce_change()

    async def open(self) -> None:
        """Connect, unless it is connected or reconnecting. After a server's error, nats-py does not reconnect."""
        is_on_its_way = self._client.is_reconnecting or self._client.is_connecting  # the latter, if the server hangs
        if self._client.is_connected or is_on_its_way:
            return
        arguments = await asyncio.to_thread(connect_arguments, self._options)
        self._epoch = self.epoch + 1
        self._client, self._connect_by = Client(), time.monotonic() + self._options.timeout_sec
        self._is_closed = False
        try:
            await self._client.connect(
                **arguments,
                name="converge",
                max_reconnect_attempts=-1,
                reconnect_time_wait=_RETRY_SEC,  # type: ignore[arg-type]  # it takes any number
                ping_interval=_PING_SEC,
                pending_size=0,  # what is buffered in an outage would arrive after its sender was told that it failed
                error_cb=self._on_error,
                reconnected_cb=self._on_reconnect,
                closed_cb=self._on_reconnect,
            )
            await self._check_jetstream()
            for listener, subject in [*self._listeners.items()]:
                await self.listen(subject, listener)
        except BaseException:
            await self.close()
            raise
        finally:
            self._connect_by = None

    async def close(self) -> None:
        """Disconnect. Requests that are being retried fail."""
        self._is_closed = True
        with suppress(errors.Error, OSError):
            await self._client.close()

    async def listen(self, subject: str, listener: Callable[[], None]) -> None:
        """Call `listener` for each message to `subject`, and after each reconnect, since some may have been missed."""

        async def call(_: Msg) -> None:
            listener()

        self._listeners[listener] = subject
        with suppress(errors.ConnectionClosedError):  # `open` subscribes again
            self._subscriptions[listener] = await self._client.subscribe(subject, cb=call)

    async def stop_listening(self, listener: Callable[[], None]) -> None:
        """Undo `listen`."""
        self._listeners.pop(listener, None)
        if (subscription := self._subscriptions.pop(listener, None)) is not None:
            with suppress(errors.Error):
                await subscription.unsubscribe()

    async def notify(self, subject: str) -> None:
        """Publish an empty message, which may get lost."""
        with suppress(errors.Error):
            await self._client.publish(subject)

    async def api(self, call: str, body: object, *, absent: Collection[int] = ()) -> dict[str, Any] | None:
        """Call the JetStream API. Return its answer, or None for an error whose code is in `absent`."""
        return await self.request(f"$JS.API.{call}", json.dumps(body).encode(), absent=absent)

    async def request(
        self,
        subject: str,
        data: bytes,
        headers: dict[str, str] | None = None,
        *,
        absent: Collection[int] = (),
        may_retry: Callable[[], Awaitable[bool]] | None = None,
    ) -> dict[str, Any] | None:
        """Like `api`, for any subject that JetStream answers. Retries until NATS has failed for `timeout_sec`.

        `may_retry` is asked before each retry. If it says no, the result is None.
        """
        began = self._failing_since or time.monotonic()  # so that queued requests do not each wait that long
        while True:
            self._check_size(data, headers)
            try:
                reply = await self._client.request(subject, data, _REQUEST_SEC, headers=headers)
            except (errors.Error, OSError) as error:
                failure = self._last_error or error
            else:
                answer: dict[str, Any] = json.loads(reply.data)
                problem = answer.get("error", {})
                failure = Refused(problem.get("err_code", 0), problem.get("description", ""))
                if failure.code in absent or failure.code not in _UNAVAILABLE:
                    self.down_since = None
                    self._failing_since = self._last_error = None
                    if problem and failure.code not in absent:
                        raise failure
                    return None if problem else answer
            self._failing_since = self._failing_since or began
            self.down_since = self.down_since or time.time()
            if self._is_closed or time.monotonic() - began >= self._options.timeout_sec:
                raise self._unavailable_error(failure)
            await asyncio.sleep(_RETRY_SEC)
            if may_retry is not None and not await may_retry():
                return None

    def _check_size(self, data: bytes, headers: dict[str, str] | None) -> None:
        """Raise `TooLarge`. nats-py does not count the headers, but the server does, and then closes the connection."""
        size = len(data)
        if headers is not None:
            lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
            size += len(f"NATS/1.0\r\n{lines}\r\n")
        if size > self._client.max_payload:
            raise TooLarge(f"NATS takes no message of {size} bytes; raise its max_payload")

    async def _check_jetstream(self) -> None:
        try:
            reply = await self._client.request("$JS.API.INFO", timeout=_REQUEST_SEC)
            is_missing = json.loads(reply.data).get("error", {}).get("err_code") in _NO_JETSTREAM
        except errors.Error as error:  # a cluster that is electing its leader does not answer
            is_missing = isinstance(error, errors.NoRespondersError)
        if is_missing:
            advice = "start nats-server with --jetstream, and enable it for this account"
            raise ConnectionError(f"NATS at {self._options.url} has no JetStream; {advice}")

    async def _on_error(self, error: Exception) -> None:
        """End the first connect, which nats-py would repeat for ever, or else log the start of an outage."""
        if not self._client.is_connected:
            self.down_since = self.down_since or time.time()
        if self._connect_by is not None and not self._client.is_connected and not self._client.is_reconnecting:
            if error is self._last_error:  # nats-py reports what this has just raised
                raise error
            if _advice_for(error) is not None or time.monotonic() >= self._connect_by:
                self._last_error = self._unavailable_error(error)
                raise self._last_error
            return
        if self._last_error is None:
            _log.warning("%s", self._unavailable_error(error))
        self._last_error = error

    async def _on_reconnect(self) -> None:
        self._failing_since = None
        self._announce_change()

    def _announce_change(self) -> None:
        for listener in self._listeners:
            listener()
        self._on_change()

    def _unavailable_error(self, error: Exception) -> ConnectionError:
        advice = _advice_for(error) or "check url, and that most of the servers run"
        reason = str(error).removeprefix("nats: ") or type(error).__name__
        return ConnectionError(f"NATS at {self._options.url} is not available: {reason}; {advice}")


def _advice_for(error: Exception) -> str | None:
    """Return what to do about an error that waiting does not cure."""
    text = str(error).lower()
    if "authorization violation" in text:
        return "check the login: user and password, token, or credentials"
    if "permissions violation" in text:
        return "allow this user the subjects that docs/reference/nats.md lists"
    if isinstance(error, ssl.SSLCertVerificationError):
        return "set ca to the authority that signed its certificate, and use a host name from that certificate"
    if isinstance(error, ssl.SSLError):
        return "if it asks for a client certificate, set cert and key"
    if isinstance(error, errors.SecureConnWantedError):
        return "turn on TLS in the server, or use a nats:// URL without ca and cert"
    return None
