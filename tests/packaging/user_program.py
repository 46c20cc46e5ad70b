"""What a user might write, run and type-checked against copies of Converge that are installed in every way."""

import sys
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, assert_type

from attrs import frozen

from converge.app import App, Batch, Handle, Table, Worker, negotiate, receive
from converge.coordination.task_manager import Claim, TaskManager
from converge.core.agent import Agent
from converge.core.decisions import ClaimTask, Decision, ReportTask
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.plain import Plain
from converge.core.store import Store
from converge.core.task import Task
from converge.core.tools import tool
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.transport.local import LocalTransport
from converge.plugins import PluginManager
from converge.runtime.loop import AgentRuntime


class Reviewer(Agent):
    """Claims what is there, and reports what it holds."""

    def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        mine = [
            ReportTask(task.id, {"lines": count(str(task.objective))}) for task in tasks if task.assigned_to == self.id
        ]
        return [*mine, *(ClaimTask(task.id) for task in tasks if task.assigned_to is None)]


@tool
def count(text: str) -> int:
    """Count the lines of a text."""
    return text.count("\n") + 1


app = App(MemoryStore())


@app.task(retries=2)
async def add(a: int, b: int = 1) -> int:
    """A function whose calls can be tasks."""
    return a + b


@app.agent
def clerk(question: str) -> str:
    """An agent that answers."""
    return question


@frozen
class ShelfOptions:
    """The options of `Shelf`."""

    name: str = "oak"


class Shelf(MemoryStore):
    """A store plugin."""

    converge_options = ShelfOptions

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name


class Packer(Worker):
    """An agent with an argument."""

    def __init__(self, identity: Identity, size: int) -> None:
        super().__init__(identity)
        self.size = size


async def give_hints(handle: Handle[int], table: Table[int | None]) -> None:
    """Only type-checked: a class gives its type to the result, and each other kind of hint is accepted."""
    packer = app.add("packer", Packer, size=3)
    app.add("other", Packer, size="3")  # type: ignore[call-overload]  # the mistake
    assert_type(await packer.returning(list[int]).ask("Which?"), list[int])
    assert_type(await packer.returning({"type": "integer"}).ask("How many?"), Any)
    await packer.returning(Literal["spam", "ham"]).ask("Which?")
    await packer.returning(int | None).ask("Which?")
    await packer.returning(Annotated[int, "euros"]).ask("How much?")
    assert_type(handle.state(int), int | None)
    handle.state(Literal["open", "paid"])
    assert_type(await handle.ask("price", returning=int), int)
    await handle.ask("price", returning=int | None)
    await receive("size", Literal["S", "M"])
    app.topic("sizes", Literal["S", "M"])
    assert_type(await negotiate("price", int, [packer, packer]), Table[int])
    await negotiate("size", Literal["S", "M"], [packer, packer])
    await table.ask(packer, int | None)


def give_budgets(built: dict[str, float], shared: Mapping[str, float], daily: dict[str, float | timedelta]) -> None:
    """Only type-checked: a budget may be written in place, or built elsewhere."""
    app.task(budget={"requests": 5, "money": 0.5})
    app.task(budget={**built, "tokens": built["tokens"] / 2})
    app.workflow(budget=built)
    desk = app.add("desk", "llm", budget=shared)
    desk.options(budget={"requests": 5, "per": timedelta(days=1)})
    for budget in (built, shared, daily, None):
        desk.options(budget=budget)
    # `options` has to allow texts in a dict, such as "month", so only a decorator can catch the first mistake.
    app.task(budget={"money": "5"})  # type: ignore[dict-item]  # the mistake
    desk.options(budget={"money": [5]})  # type: ignore[dict-item]  # the mistake


def main(folder: Path) -> None:
    """Use a little of everything; each line that says a type is wrong when a checker sees none."""
    identity = Identity.generate()
    message = Message(payload={"text": "hello"})
    assert_type(message.sign(identity), Message)
    assert_type(identity.fingerprint, str)
    assert message.sign(identity).verify()

    store = SQLiteStore(folder / "converge.db")
    assert_type(store, SQLiteStore)
    assert_type(store.get_versioned("k"), tuple[Plain, int] | None)
    shared: Store = store
    manager = TaskManager(shared)
    task_id = manager.submit(Task(objective={"text": "one\ntwo"}))
    assert_type(task_id, str)
    claim = manager.claim(identity.fingerprint, task_id)
    assert_type(claim, Claim | Literal[False])
    assert claim
    assert_type(claim.expires_at, float)
    manager.report(identity.fingerprint, task_id, {"lines": 2})
    store.close()

    numbers = {"timeout_sec": 30.0, "max_retries": 2}
    plain: dict[str, Plain] = {"session": "ann"}
    mapping: Mapping[str, object] = plain
    for task in (Task(constraints=numbers), Task(constraints=plain), Task(constraints=mapping)):
        assert_type(task.constraints.get("timeout_sec"), float | None)
        assert_type(task.session, str | None)
        assert_type(Task(constraints=task.constraints).is_cleanup, bool)
    assert_type(Task(constraints={"max_retries": 2}).constraints.get("max_retries"), int | None)

    assert_type(count("one"), int)
    runtime = AgentRuntime(Reviewer(identity), LocalTransport(identity.fingerprint))
    assert_type(runtime.running, bool)
    plugins = PluginManager()
    with plugins.override("store", "shelf", Shelf):
        assert isinstance(plugins.build("store", {"use": "shelf", "name": "elm"}), Shelf)

    assert_type(add.submit(1), Handle[int])
    assert_type(app.run(add.submit(1, b=2)), int)
    assert_type(clerk("why"), str)
    assert_type(app.run(clerk.ask("why")), str)
    assert_type(app.run(add.submit_many([1], b=2)), list[int])
    if TYPE_CHECKING:
        assert_type(add.submit_many([1], range(1)), Batch[int])
        assert_type(add.submit_many([1])[0], Handle[int])
        app.run(app.agents["clerk"].ask("why"))
        add.submit_many(["1"])  # type: ignore[list-item]  # the mistake
        add.submit_many([1], ["2"])  # type: ignore[list-item]  # as above
        add.submit_many([1], b="2")  # type: ignore[call-overload]  # as above
        Task().constraints["timeout"] = 30  # type: ignore[typeddict-unknown-key]  # the mistake
        add.submit("1")  # type: ignore[arg-type]  # the mistake
        add.submit()  # type: ignore[call-arg]  # as above
        add.submit(1, c=3)  # type: ignore[call-arg]  # as above
        app.run(clerk.ask(question=3))  # type: ignore[arg-type]  # as above
    sys.stdout.write("used")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
