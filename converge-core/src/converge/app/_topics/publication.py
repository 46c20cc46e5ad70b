"""One call of `publish`, which has one outcome: it raises only if no subscriber gets the event.

Tasks and messages share no commit. So the message is checked first, then the tasks are stored, and then the message is
sent. From the moment that a subscriber may have the event, errors are logged, as a retry would publish a second event.

An error of a hook is only logged. A workflow repeats a call that was killed. If the event has no tasks and that second
send fails, the step fails, even if the first message has arrived.

An event's tasks are detached subtasks of its publisher. Retention deletes them on their own.

If the event has no tasks, a closed transport, or one that reaches nobody, makes `publish` raise. A message that may
have arrived is sent again, and only a failure of that send is a warning. A subscriber with tasks gets the event once,
even if a workflow repeats the call.

Receivers drop a message that is sent again, unless the outage was long. By default, that is over 45 minutes on NATS, or
90 seconds on a hub.
"""

import asyncio
import logging
from functools import partial
lazy from collections.abc import Callable
lazy from contextlib import AbstractAsyncContextManager

from converge.app._writes import names_of, outlast_outage
from converge.coordination.errors import TaskConflict
from converge.core._tasks.budgets import charge_to_publisher
from converge.core._user_code import describe, may_pass
from converge.core.errors import OutcomeUnknown, StoreUnavailable
from converge.core.message import Message
from converge.core.store import VersionedStore, versioned
from converge.core.tools import current_call
from converge.network._outages import OutageWait, may_have_arrived
from converge.observability.tracing import is_tracing
lazy from converge.app._topics.reruns import Origin
lazy from converge.coordination._topics.subscriptions import Subscription
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.agent import Agent
lazy from converge.core.task import Task
lazy from converge.core.tools import ToolCall

_SEND_TIMEOUT_SEC = 60.0  # for a transport that hangs; by default, the built-in ones give up earlier
_log = logging.getLogger(__name__)


class Publication:
    """Delivers the event in the unsigned `message`, for `agent`. `read_subscriptions` may block on the store.

    With `is_step`, a try before a crash may have stored the tasks already, and it waits for a transport that is down.
    `publisher` is the call that publishes, if any. Its tenant pays for the tasks.
    """

    def __init__(
        self,
        agent: Agent,
        manager: TaskManager,
        message: Message,
        read_subscriptions: Callable[[TaskManager], list[Subscription]],
        origin: Origin | None,
        *,
        is_step: bool,
        publisher: ToolCall | None,
    ) -> None:
        self._sender = agent.id
        self._network = agent.context.network
        self._on_store = agent.context.node.caller(manager)
        self._manager = manager
        self._message = message
        self._read_subscriptions = read_subscriptions
        self._is_step = is_step
        self._origin = origin
        self._publisher = publisher
        self._outage = OutageWait.of(self._network, f"task {current_call().task_id}") if is_step else None
        self._tasks: list[Task] = []  # one for each subscription, once those are read

    async def deliver(self) -> None:
        """Store the tasks and send the message."""
        message = await self._check_message()
        try:
            await self._on_store(self._submit)
        except Exception as error:
            if not await self._on_store(self._may_be_stored, error):
                raise
            await self._finish_submitting(error)
            # After a long outage, the receivers would refuse the first message as stale.
            message = Message(id=message.id, topics=message.topics, payload=message.payload)
        if self._tasks:
            await self._send_after_tasks(message)
        else:
            async with self._extend_during_outage(asyncio.timeout(None), None):
                await self._send(message)

    # -- the message

    async def _check_message(self) -> Message:
        """Return the message to send. Raises if it is certain that it cannot be sent."""
        try:
            signed = self._network._signed(self._message)
            self._network.transport.check_sendable(signed)
        except Exception:
            if self._is_step:
                stored = await self._outlast_outage(self._find_stored)
                if stored:  # by the try before a crash, so it is too late to refuse the event
                    return self._message
            raise
        # A traced message names the span of its send, so it is signed again there.
        return self._message if is_tracing() else signed

    async def _send_after_tasks(self, message: Message) -> None:
        """Send the message, and raise nothing but a cancellation."""
        timeout = asyncio.timeout(_SEND_TIMEOUT_SEC)
        try:
            async with self._extend_during_outage(timeout, _SEND_TIMEOUT_SEC):
                await self._send(message)
        except asyncio.CancelledError:
            self._report_unsent("publish was cancelled")
            raise
        except Exception as error:  # noqa: BLE001  # the tasks are stored
            self._report_unsent(f"timed out after {_SEND_TIMEOUT_SEC:g} s" if timeout.expired() else describe(error))

    def _extend_during_outage(
        self, limit: asyncio.Timeout, seconds: float | None
    ) -> AbstractAsyncContextManager[object]:
        """Return the timeout `limit`. In a step, an outage is logged as it begins, and extends the timeout."""
        return limit if self._outage is None else self._outage.extending(limit, seconds)

    async def _send(self, message: Message) -> None:
        """Send the message. Raises only if it has reached nobody."""
        try:
            await (self._outage or self._network).send(message)
        except Exception as error:
            if not may_have_arrived(error):
                raise
            await self._send_again(message)

    async def _send_again(self, message: Message) -> None:
        try:
            await self._network.send(message)  # a receiver drops a second message with this id and timestamp
        except Exception as error:  # noqa: BLE001  # the first try may have arrived
            self._report_unsent(describe(error))

    def _report_unsent(self, reason: str) -> None:
        _log.warning(
            "%s is published, but subscribers with each='machine' may miss it: %s. Check the transport; "
            "give each='deployment' to a subscriber that must get every event",
            self._title,
            reason,
        )

    @property
    def _title(self) -> str:
        return f"event {self._message.id} of topic {self._message.topics[0].namespace!r}"

    # -- the tasks

    async def _finish_submitting(self, first_error: Exception) -> None:
        """Store the tasks that a failed write has left out. Raises `first_error` if the store takes none of them."""
        try:
            await self._outlast_outage(self._submit)
        except Exception as error:
            stored = await self._outlast_outage(self._find_stored)
            if not stored:
                raise first_error from error
            if missing := [task for task in self._tasks if task.id not in stored]:
                text = "%s is published, but the store refuses its tasks %s: %s. Repair the store, and submit them"
                _log.error(text, self._title, names_of(missing), describe(error))

    async def _outlast_outage[T](self, call: Callable[[], T]) -> T:
        result: T = await outlast_outage(f"for {self._title}", partial(self._on_store, call))
        return result

    # -- calls that block on the store

    def _submit(self) -> None:
        """Store a task for each subscription. Safe to repeat."""
        self._build_tasks()
        if not self._tasks:
            return
        try:
            self._manager.submit_many(self._tasks)
        except TaskConflict:  # a step runs again, and a deploy has added a field to its event
            stored = self._find_stored()
            self._manager.submit_many(task for task in self._tasks if task.id not in stored)

    def _build_tasks(self) -> None:
        if self._tasks:
            return
        subscriptions = self._read_subscriptions(self._manager)
        tasks = [subscription.task(self._message) for subscription in subscriptions]
        for task in tasks:
            task.submitted_by = self._sender
            if self._publisher is not None:
                charge_to_publisher(task, self._publisher.budgets, self._publisher._grants)
        if self._origin is not None and tasks:
            self._origin.link(self._manager._tasks, subscriptions, tasks)
        self._tasks = tasks

    def _find_stored(self) -> set[str]:
        """Return the ids of the event's tasks that are in the store."""
        self._build_tasks()
        stored = self._manager.get_tasks(task.id for task in self._tasks)
        return {task.id for task in stored}

    def _may_be_stored(self, error: Exception) -> bool:
        """Return whether one of the tasks may exist, now or later, although `_submit` has raised `error`."""
        if isinstance(error, OutcomeUnknown):
            return True
        if self._is_step and may_pass(error):
            return True
        if not self._tasks:
            return False
        may_be_split = len(self._tasks) > 1 and not _has_transactions(versioned(self._manager.store))
        if isinstance(error, StoreUnavailable):  # a read would only wait for the store's timeout again
            return may_be_split
        try:
            return bool(self._find_stored())
        except Exception:  # noqa: BLE001  # the error of the write is the one to report
            return may_be_split


def _has_transactions(store: VersionedStore) -> bool:
    """Return whether it writes several tasks in one commit. The inherited method writes one after the other."""
    return type(store).compare_and_set_many is not VersionedStore.compare_and_set_many
