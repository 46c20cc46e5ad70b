"""Finding, asking and erasing a conversation. An erasure is checked by searching the whole store for its text."""

import asyncio
import json
import math
from contextlib import suppress
from unittest.mock import patch

import pytest

from converge.app import App, GiveUp, Worker, current_journal, tool
from converge.coordination.task_manager import TaskManager
from converge.core._store.format import lower_format
from converge.core.task import Task
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import Selector, StoreView
from converge.ops import Operator, parse_selector, read_audit, selector_text
from tests.cli.erasing import THERE_AND_BACK, copy, expire_tasks, holding
from tests.llm.agent.delegating import delegating, run
from tests.llm.agent.support_chat import TOPICS, requests, support

ANN = Selector(session="ann")


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    with SQLiteStore(tmp_path / "run.db") as store:
        yield store


def turn(session, agent="support", **constraints):
    return Task(objective="Mulberry", required_capabilities=[agent], constraints={"session": session, **constraints})


def as_last_release(store):
    """Take out what records format 3 has added to sessions."""
    store.delete_many([key for key in store.list("find:") if key.endswith(":session")])
    for key in store.list("agent-session:"):
        store.put(key, {name: value for name, value in store.get(key).items() if name not in ("turns", "_lane")})
    lower_format(store, 2)


def chat(lines):
    """Return the store of a chat with handoffs, in which Ann and Bob have said these lines."""
    app, triage, _ = support(LLMAgent, TOPICS)

    async def main():
        for line in lines:
            await triage.options(session="ann").ask(f"{line} Mulberry")
            await triage.options(session="bob").ask(f"{line} Quince")
        return app.tasks.store

    return run(app, main)


# -- finding


def test_every_command_selects_the_turns_of_all_agents(converge, store):
    tasks = TaskManager(store)
    ids = tasks.submit_many([turn("ann"), turn("ann", "sales"), turn("anna"), Task(inputs={"session": "ann"})])
    assert {each["id"] for each in json.loads(converge("tasks", "--session", "ann", "--json").out)} == {*ids[:2]}
    assert converge("cancel", "--session", "ann", "--name", "sales", "--yes").out == "Cancelled 1 task.\n"
    assert converge("retry", "--session", "ann", "--cancelled", "--yes").out == "Retried 1 task.\n"
    assert StoreView(store).count(ANN) == {"waiting": 2, "cancelled": 1}
    assert "no task is in the session 'an'" in converge("tasks", "--session", "an").err
    assert converge("forget", "--session", "", "--yes").code == 2
    assert parse_selector(selector_text(Selector(session="a b"))) == Selector(session="a b")


def test_a_search_reads_only_the_tasks_of_its_session(store):
    tasks, view = TaskManager(store), StoreView(store)
    ids = tasks.submit_many([*(turn("ann") for _ in range(450)), *(turn("bob") for _ in range(50))])
    tasks.submit(Task(inputs={"order": 7}))
    assert view.scanned(Selector(session="ann", where={"order": 7})) == {}
    with patch.object(SQLiteStore, "get_many", autospec=True, side_effect=SQLiteStore.get_many) as reads:
        assert sorted(each.id for each in view.select(ANN)) == sorted(ids[:450])
    read = repr(reads.call_args_list)
    assert [task_id for task_id in ids if task_id in read] == ids[:450]


def test_the_turns_of_the_last_release_are_found_before_and_after_the_migration():
    store = chat(["thanks", "more"])
    as_last_release(store)
    assert StoreView(store).count(ANN) == {"done": 2}
    TaskManager(store).submit(turn("ann"))
    assert StoreView(store).count(ANN) == {"done": 2, "waiting": 1}


# -- erasing


@pytest.mark.parametrize("have_expired", [pytest.param(False, marks=pytest.mark.soak), True])
def test_a_conversation_is_erased_with_every_specialist_that_ever_had_it(have_expired):
    store = chat(THERE_AND_BACK)
    if have_expired:
        expire_tasks(store)
        assert holding(store, "Mulberry") == {"agent-session"}
    of_bob = {key for key in store.list("") if "Quince" in repr(store.get(key))}
    report = Operator(store).forget(ANN)
    assert (holding(store, "Mulberry"), report.left, bool(report.count)) == (set(), {}, not have_expired)
    assert report.histories == len(store.list("agent-session:")) > 3
    assert of_bob <= {*store.list("")}
    Operator(store).forget(Selector(session="bob"))
    assert store.list("find:") + store.list("task-turn:") + store.list("agent-session:") == []


@pytest.mark.parametrize("have_expired", [pytest.param(False, marks=pytest.mark.soak), True])
def test_a_conversation_of_the_last_release_is_erased(have_expired):
    store = chat(["billing please", "more"] if have_expired else THERE_AND_BACK)
    if have_expired:
        expire_tasks(store)
        TaskManager(store).submit(Task(required_capabilities=["triage"]))  # or a worker runs
    as_last_release(store)
    assert Operator(store).forget(ANN).left == {}
    assert not holding(store, "Mulberry")
    assert holding(store, "Quince")


@pytest.mark.parametrize("have_expired", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_approvals_tracebacks_and_subtasks_go_too_even_if_they_outlive_their_turn(have_expired):
    app = App("memory")

    @app.task
    @tool(approval=True)
    async def ship(address: str) -> str:
        raise GiveUp(f"cannot ship to {address}")

    desk = app.add("desk", LLMAgent, delegating("ship", address="Mulberry" * 500), tools=[ship])

    async def main():
        handle = desk.options(session="ann").submit("I live in Mulberry Lane.")
        approvals, [asked] = await requests(app)
        approvals.approve(asked.id, by="carol")
        await handle
        return app.tasks.store

    store = run(app, main)
    if have_expired:
        expire_tasks(store, failed_sec=math.inf)
        assert not StoreView(store).count(ANN)
    assert holding(store, "Mulberry") >= {"agent-session", "approval", "failure", "input", "task"}
    Operator(store).forget(ANN)
    assert not holding(store, "Mulberry")


def test_an_open_turn_stops_the_erasure_and_a_cancelled_one_writes_nothing_back():
    app, entered, released = App("memory"), asyncio.Event(), asyncio.Event()

    class Stubborn(Worker):
        durable = True

        async def work(self, task):
            said = [*(await current_journal().load_session() or []), task.objective]
            if task.objective == "slow":
                entered.set()
                with suppress(asyncio.CancelledError):
                    await released.wait()
                await released.wait()
            await current_journal().save_session(said)
            return said

    ann = app.add("desk", Stubborn).options(session="ann")

    async def main():
        operator = Operator(store := app.tasks.store)
        await ann.ask("Mulberry")
        slow = ann.submit("slow")
        await entered.wait()
        report = operator.forget(ANN)
        assert (report.count, report.histories, [*report.left]) == (0, 0, [slow.id])
        assert "cancel it, and repeat" in report.left[slow.id]
        operator.cancel(ANN)
        assert operator.forget(ANN).count == 2
        released.set()
        await asyncio.sleep(60)
        assert not holding(store, "Mulberry")
        assert await ann.ask("hello") == ["hello"]

    run(app, main)


def test_a_turn_that_begins_during_the_erasure_is_reported():
    store = chat(["thanks"])
    delete_many, new = MemoryStore.delete_many, turn("ann", "triage")

    def submit_first(self, keys):
        TaskManager(store).submit(new)
        return delete_many(self, keys)

    with patch.object(MemoryStore, "delete_many", submit_first):
        assert "began meanwhile" in Operator(store).forget(ANN).left[new.id]


@pytest.mark.parametrize("narrowing", ["--done", "--since=1h"])
def test_forget_asks_before_it_erases_a_history_without_tasks(converge, store, narrowing):
    copy(chat(["billing please"]), store)
    narrower = converge("forget", "--session", "ann", narrowing, "--yes")
    assert (narrower.code, narrower.out) == (0, "Deleted 2 tasks.\n")
    assert "has the history of the session 'ann'" in narrower.err
    refused = converge("forget", "--session", "ann")
    assert (refused.code, holding(store, "Mulberry")) == (2, {"agent-session"})
    assert "This would erase the conversation 'ann'" in refused.err
    done = converge("forget", "--session", "ann", "--yes")
    assert (done.code, done.out, done.err) == (0, "Deleted 0 tasks.\nErased the history of the conversation.\n", "")
    assert not holding(store, "Mulberry")
    assert next(read_audit(store)).target == "--session ann"
    TaskManager(store).submit(turn("bob"))
    assert converge("forget", "--session", "bob", "--yes").code == 1


# -- asking


async def test_submit_asks_in_the_session_of_a_program(converge, store):
    app, model = App(store), ScriptedProvider(lambda said: "+".join(m.content for m in said if m.role == "user"))
    desk = app.add("desk", LLMAgent, model)

    @app.task
    async def add(a: int) -> int: ...

    async with app.workers():
        first = desk.options(session="ann").submit("one")
        await first
        second = converge("submit", "desk", "--ask", "two", "--session", "ann").out.strip()
        assert await desk.options(session="ann").ask("three") == "one+two+three"
        assert app.tasks.get_task(second).constraints == app.tasks.get_task(first.id).constraints
        assert "add is a function" in converge("submit", "add", '{"a": 1}', "--ask", "x").err
    for wrong in (["--ask", ""], ["--session", ""], ["@rows.csv", "--ask", "x"], ["--at", "now", "--session", "x"]):
        assert converge("submit", "desk", *wrong).code == 2
    assert len(TaskManager(store).list_tasks()) == 3


@pytest.mark.parametrize(
    ("question", "cure"),
    [
        ("@mail.txt", '--ask "$(cat mail.txt)"'),
        ("@my mail.txt", "--ask \"$(cat 'my mail.txt')\""),
        ("-", '--ask "$(cat -)"'),
        ("@ann has not got her parcel" + "!" * 5000, None),
        ("mail.txt", None),
    ],
    ids=range(5),
)
async def test_a_question_that_names_a_file_is_taken_literally_with_a_warning(
    converge, store, question, cure, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my mail.txt").write_text("Hello")
    app = App(store)
    app.add("desk", LLMAgent, ScriptedProvider(["Hello"]))
    async with app.workers():
        submitted = converge("submit", "desk", "--ask", question)
    assert app.tasks.get_task(submitted.out.strip()).objective == question
    assert ("literally" in submitted.err) == (cure is not None)
    assert (cure or "") in submitted.err


def test_an_approval_and_a_task_behind_a_handoff_name_the_customers_session(converge, store):
    app = App("memory")

    @tool(approval=True)
    async def refund() -> str: ...

    billing = app.add("billing", LLMAgent, delegating("refund"), tools=[refund])
    triage = app.add("triage", LLMAgent, delegating("transfer_to_billing"), handoffs=[billing])

    async def main():
        triage.options(session="ann").submit("Refund.")
        _, [asked] = await requests(app)
        copy(app.tasks.store, store)
        return asked.task_id

    task_id = run(app, main)
    assert "  session ann" in converge("approvals", "list", "--all").out
    assert "\nsession: ann\n" in converge("task", task_id).out
