"""Runs agents on a plugin, with the builder that `App` and `converge run` use.

So the plugin gets the arguments and the calls of a run, and not those that a contract has thought of.
"""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Final
lazy from collections.abc import AsyncIterator, Callable, Sequence

from converge.app import Worker, current_journal
from converge.application._builder import RuntimeBuilder
from converge.application.config import Config, RunConfig
from converge.core.agent import Agent
from converge.core.decisions import InvokeTool, SendMessage
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.plain import same
from converge.core.task import Task, TaskState
from converge.core.topic import Topic
from converge.extensions.storage.memory import MemoryStore
from converge.plugins import default_manager
from converge.testing._toolbox import Echo
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core.decisions import Decision
lazy from converge.core.plain import Plain
lazy from converge.core.store import Store

_NAME: Final = "contract"
_NEWS: Final = Topic("news")
_VALUES: Final[dict[str, Any]] = {"text": "名前", "bytes": b"\0\xff", "nested": [{"n": 2**62}, None, True, 1.0]}


@asynccontextmanager
async def running(
    agents: Sequence[Agent], *, store: Store | None = None, transport: object = None, executor: object = None
) -> AsyncIterator[TaskManager]:
    """Run `agents` during the block, and yield their tasks. `transport` and `executor` are drivers of plugins."""
    plugins = default_manager().copy()
    plugins.override("transport", _NAME, transport or plugins.find("transport", "store"))
    plugins.override("executor", _NAME, executor or plugins.find("executor", "standard"))
    config = Config(transport={"use": _NAME}, run=RunConfig(executor=_NAME))
    builder = RuntimeBuilder(config, MemoryStore() if store is None else store, plugins=plugins)
    async with builder, AsyncExitStack() as runtimes:
        for agent in agents:
            await runtimes.enter_async_context(builder.runtime(agent))
        yield builder.tasks


async def wait_until(condition: Callable[[], object], what: str, patience: float) -> None:
    """Wait until `condition()` is true. Raises `AssertionError` with `what` after `patience` seconds."""
    now = asyncio.get_running_loop().time
    deadline = now() + patience
    while not condition():
        assert now() < deadline, f"timed out after {patience:g} s waiting for {what}; see the captured log"
        await asyncio.sleep(0.005)


def has_ended(tasks: TaskManager, task_id: str) -> bool:
    """Return whether the task has completed, failed or been cancelled."""
    task = tasks.get_task(task_id)
    return task is not None and task.state in (TaskState.COMPLETED, TaskState.FAILED, TaskState.CANCELLED)


class _Workflow(Worker):
    """Returns the inputs of its task, by way of a recorded step."""

    durable = True

    async def work(self, task: Task) -> Plain:
        async def inputs() -> Plain:
            return task.inputs

        return await current_journal().step("inputs", {}, inputs)


class _Desk(Agent):
    """Answers each message with its payload. If it has a tool, the payload passes through that."""

    def __init__(self, identity: Identity, *, has_tool: bool) -> None:
        super().__init__(identity)
        self.topics = [_NEWS]
        self.tools = (Echo(),) if has_tool else ()
        self._questions: list[Message] = []

    def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        if not self.tools:
            return [SendMessage(message.reply(message.payload)) for message in messages]
        self._questions += messages
        decisions: list[Decision] = [InvokeTool(Echo.name, message.payload) for message in messages]
        for outcome in self.outcomes:
            if isinstance(outcome.decision, InvokeTool):
                answer = outcome.value if isinstance(outcome.value, dict) else {"error": outcome.error}
                decisions.append(SendMessage(self._questions.pop(0).reply(answer)))
        return decisions


class _Customer(Agent):
    """Keeps the payloads that it gets."""

    def __init__(self, identity: Identity) -> None:
        super().__init__(identity)
        self.answers: list[Any] = []

    def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        self.answers += [message.payload for message in messages]
        return []


async def check_in_a_run(
    patience: float,
    *,
    store: Store | None = None,
    transport: object = None,
    executor: object = None,
    has_tool: bool = False,
) -> None:
    """Assert that a message, an event, a workflow and perhaps a tool call keep their values on these plugins."""
    desk = _Desk(Identity.generate(), has_tool=has_tool)
    customer = _Customer(Identity.generate())
    agents = [desk, customer, _Workflow(Identity.generate())]
    async with running(agents, store=store, transport=transport, executor=executor) as tasks:
        network = customer.context.network
        event = customer.sign_message(Message(topics=[_NEWS], payload=_VALUES))
        network.transport.check_sendable(event)
        await network.send(event)
        await network.send(Message(recipient=desk.id, payload=_VALUES))
        await wait_until(lambda: len(customer.answers) >= 2, "an agent to answer two messages", patience)
        assert same(customer.answers, [_VALUES] * 2), f"in a run, {_VALUES} has come back as {customer.answers}"
        # Workflows wait while it is set.
        assert network.transport.down_since is None, "down_since must be None while the transport works"

        task_id = tasks.submit(Task(inputs=_VALUES))
        await wait_until(lambda: has_ended(tasks, task_id), "a workflow to end", patience)
        result = getattr(tasks.get_task(task_id), "result", None)
        assert same(result, _VALUES), f"in a run, a workflow that returns {_VALUES} has the result {result}"
