"""What a support chat needs: approvals, handoffs in both directions, one spelling, and no silent waits."""

import asyncio
import functools
import logging

import pytest

from converge.app import App, Member, Worker, tool
from converge.application.application import Application
from converge.application.config import load_config
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.llm import DecisionRules, LLMAgent, ScriptedProvider
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.plugins import default_manager
from converge.runtime.errors import ConfigError
from tests.llm.agent.delegating import calls, delegating, run
from tests.llm.agent.support_chat import TOPICS, last_line, requests, specialist, support, triage_model

SPELLINGS = pytest.mark.parametrize("kind", [LLMAgent, "llm"])


def warnings(caplog, word):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING and word in each.message]


# -- approvals


@pytest.mark.soak_except("False-llm", "True-LLMAgent")
@SPELLINGS
@pytest.mark.parametrize("is_plugin", [False, True])
def test_a_tool_that_asks_for_approval_runs_only_when_it_is_approved(kind, is_plugin, caplog):
    caplog.set_level(logging.INFO, "converge.coordination.approvals")
    app, paid = App("memory"), []

    @tool(approval=True)
    async def refund(order: str) -> str:
        paid.append(order)
        return "paid"

    tools = ["refund" if is_plugin else refund]
    desk = app.add("desk", kind, provider=delegating("refund", order="secret 17"), tools=tools, concurrency=2)

    async def main():
        handles = [desk.submit("Refund."), desk.submit("Refund again.")]
        approvals, (first, second) = await requests(app, 2)
        await asyncio.sleep(60)
        assert paid == []
        approvals.approve(first.id, by="carol")
        approvals.deny(second.id, by="carol", reason="not twice")
        return first, sorted([await handle for handle in handles])

    with default_manager().override("tool", "refund", lambda: refund):
        first, (allowed, denied) = run(app, main)
    assert (allowed, paid) == ('told "paid"', ["secret 17"])
    assert "not twice" in denied
    said = [line for line in caplog.messages if "waits for a person" in line]
    assert len(said) == 2  # and not again in a replay
    assert any(f'.approve("{first.id}", by=' in line and "'refund'" in line for line in said)
    assert "secret" not in "".join(said)


async def test_the_approval_of_a_tool_follows_the_configured_number_of_people(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("CONVERGE_APPROVALS__NEEDS", "2")
    caplog.set_level(logging.INFO, "converge.coordination.approvals")
    app = App(f"sqlite:{tmp_path}/chat.db")

    @tool(approval=True)
    async def refund() -> str:
        return "paid"

    desk = app.add("desk", LLMAgent, delegating("refund"), tools=[refund])
    async with app.workers(), asyncio.timeout(30):
        handle = desk.submit("Refund.")
        approvals, (asked,) = await requests(app)
        assert approvals.approve(asked.id, by="carol").is_open
        assert approvals.waiting()
        approvals.approve(asked.id, by="dave")
        assert await handle == 'told "paid"'
    app.tasks.store.close()
    assert f"`converge approvals approve {asked.id[:8]}`" in caplog.text
    assert not warnings(caplog, "to approve")


@pytest.mark.parametrize("way", ["renamed", "decorated", "task", "agent"])
def test_a_tool_that_is_wrapped_still_asks_for_approval(way):
    app, paid = App("memory"), []

    @tool(approval=True)
    def refund() -> str:
        paid.append(1)
        return "paid"

    @functools.wraps(refund)
    def logged():
        return refund()

    wrap = {"renamed": tool(name="pay"), "decorated": lambda _: tool(logged), "task": app.task, "agent": app.agent}
    wrapped = wrap[way](refund)
    desk = app.add("desk", LLMAgent, delegating(wrapped.name), tools=[wrapped])

    async def main():
        handle = desk.submit("Refund.")
        approvals, (asked,) = await requests(app)
        approvals.deny(asked.id, by="carol", reason="not now")
        return await handle

    assert "not now" in run(app, main)
    assert paid == []


def test_a_tool_that_comes_too_late_to_ask_is_refused():
    app, paid = App("memory"), []

    @tool(approval=True)
    async def refund() -> None:
        paid.append(1)

    class Late(LLMAgent):
        def on_start(self):
            self.tools = (refund,)

    desk = app.add("desk", Late, delegating("refund"))
    assert "needs_approval = [" in run(app, lambda: desk.ask("Refund."))
    assert paid == []


# -- handoffs


@pytest.mark.soak_except("llm")
@SPELLINGS
def test_a_session_goes_to_a_specialist_and_back(kind):
    app, triage, models = support(kind, TOPICS)
    lines = ["billing please", "more", "wifi is down", "more", "thanks", "more"]

    async def main():
        return [await triage.options(session="ann").ask(line) for line in lines]

    answering = [answer.split()[0] for answer in run(app, main)]
    assert answering == ["billing", "billing", "wifi", "wifi", "triage", "triage"]
    offered = {each.name: each.description for each in models["triage"].asked[0].tools}
    assert offered["transfer_to_wifi"].endswith("answers from now on. Trouble with the network.")
    assert '{"handed over by":"billing"}' in models["triage"].asked[1].messages[-1].content
    last_request = [each.content for each in models["triage"].asked[-1].messages if each.role == "user"]
    assert last_request == lines


def test_many_handoffs_make_neither_turns_nor_prompts_grow():
    app, triage, models = support(LLMAgent, [*TOPICS])

    async def main():
        for number in range(12):
            topic = [*TOPICS][number % 2]
            assert await triage.options(session="ann").ask(f'{topic} "{number}"') == f"{topic} answers"
        before = len(app.tasks.list_tasks())
        assert await triage.options(session="ann").ask("more") == "wifi answers"
        return len(app.tasks.list_tasks()) - before

    assert run(app, main) == 2
    taken_over = models["wifi"].asked[-1].messages[1].content
    assert taken_over.count("You take over") == 1
    assert [taken_over.count(f'\\"{number}\\""') for number in range(11)] == [1] * 11


@pytest.mark.soak_except("True-earlier_turns1", "False-earlier_turns0")
@pytest.mark.parametrize("earlier_turns", [[], ["Hello."]])
@pytest.mark.parametrize("is_kept", [True, False])
def test_a_deploy_that_replaces_a_handoff_lets_the_old_specialist_finish_its_turn(earlier_turns, is_kept):
    store, cancelled = MemoryStore(), []

    @tool(approval=True)
    async def cancel() -> str:
        cancelled.append(1)
        return "cancelled"

    def deploy(target, specialists):
        def reply(messages):
            return "ok" if messages[-1].role == "tool" or "Cancel" not in last_line(messages) else calls("cancel")

        app = App(store)
        for name in specialists:
            app.add(name, LLMAgent, ScriptedProvider(reply), tools=[cancel])
        front = app.add("front", LLMAgent, delegating(f"transfer_to_{target}"), handoffs=[target])
        return app, front.options(session="ann")

    app, chat = deploy("old", ["old"])

    async def begin():
        for line in earlier_turns:
            await chat.ask(line)
        handle = chat.options(detached=True).submit("Cancel it.")
        await requests(app)
        await asyncio.sleep(10)
        return handle.id

    async def approve():
        approvals, (asked,) = await requests(app)
        approvals.approve(asked.id, by="carol")
        await asyncio.sleep(10)

    task_id = run(app, begin)
    if not is_kept:  # the specialist finishes while the front is down, and is gone afterwards
        app = App(store)
        app.add("old", LLMAgent, ScriptedProvider(["ok"]), tools=[cancel])
        run(app, approve)
    app, chat = deploy("new", ["new", "old"] if is_kept else ["new"])

    async def end():
        if is_kept:
            await approve()
        return await chat.handle(task_id), await chat.ask("Thanks.")

    assert run(app, end) == ("ok", "ok")
    assert (cancelled, len(Approvals(store).all())) == ([1], 1)
    assert [task.required_capabilities for task in app.tasks.list_tasks()].count(["new"]) == 1


@pytest.mark.parametrize(
    ("handoffs", "error", "text"),
    [
        (["biling"], ConfigError, "there is no agent named 'biling'. Did you mean 'billing'"),
        ("billing", TypeError, r'write handoffs=\["billing"\]'),
        ({"billing": True}, TypeError, "says in words what each is for"),
    ],
)
def test_a_wrong_handoff_stops_the_start(handoffs, error, text):
    app, triage, _ = support(LLMAgent, handoffs)
    with pytest.raises(error, match=text):
        run(app, lambda: triage.ask("Hello"))


async def test_the_entries_of_a_config_file_hand_over_by_name(tmp_path):
    (tmp_path / "converge.toml").write_text("""
        [store]
        use = "sqlite"
        path = "chat.db"
        [[agents]]
        name = "triage"
        use = "llm"
        capabilities = ["triage"]
        provider = "router"
        handoffs = { billing = "Invoices." }
        [[agents]]
        name = "billing"
        use = "llm"
        capabilities = ["billing"]
        provider = "clerk"
    """)
    plugins, stop = default_manager(), asyncio.Event()
    with (
        plugins.override("llm_provider", "router", lambda: ScriptedProvider(triage_model)),
        plugins.override("llm_provider", "clerk", lambda: specialist("billing")),
        SQLiteStore(tmp_path / "chat.db") as store,
    ):
        tasks = TaskManager(store)
        task_id = tasks.submit(Task(objective="billing", required_capabilities=["triage"]))
        running = asyncio.create_task(Application(load_config(tmp_path / "converge.toml")).run(stop=stop))
        async with asyncio.timeout(30):
            while not (task := tasks.get_task(task_id)).state.is_final:  # noqa: ASYNC110  # nothing announces it
                await asyncio.sleep(0.02)
        stop.set()
        await running
        tasks.close()
    assert task.result == "billing answers"


# -- one spelling


@pytest.mark.soak_except("LLMAgent")
@SPELLINGS
def test_the_class_and_the_plugin_take_the_same_arguments(kind):
    app, model = App("memory"), ScriptedProvider(lambda said: f"{len(said)} messages")
    app.pool("front")
    desk = app.add(
        "desk",
        kind,
        provider={"use": "counter"},
        budget={"requests": 2},
        memory={"messages": 0},
        decisions=["ReportTask", "FailTask"],
        broadcast=False,
        capabilities=["greeting"],
        pools=["front"],
    )

    async def main():
        answers = [await desk.options(session="ann").ask("Hello") for _ in range(2)]
        third = desk.submit("Hello")
        await asyncio.sleep(60)
        (found,) = await app.find(capability="greeting")
        return answers, app.tasks.get_task(third.id).state.value, found.pools

    with default_manager().override("llm_provider", "counter", lambda: model):
        assert run(app, main) == (["2 messages"] * 2, "pending", ["front"])


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"budget": {"mony": 5}}, "budget has no key 'mony'. Did you mean 'money'"),
        ({"budget": 5}, "give a dict or a Budget"),
        ({"tools": "weather"}, r'write tools=\["weather"\]'),
        ({"tools": ["wether"]}, "wether"),
        ({"rules": DecisionRules(), "broadcast": False}, "give either rules, or"),
    ],
)
def test_a_wrong_argument_is_named(options, text):
    app = App("memory")
    desk = app.add("desk", LLMAgent, ScriptedProvider(["Hello."]), **options)
    with pytest.raises(Exception, match=text):
        run(app, lambda: desk.ask("Hello"))


def test_a_class_keeps_an_argument_that_is_named_like_a_key_of_an_entry():
    class Counter(Worker):
        def __init__(self, identity, count):
            super().__init__(identity)
            self.count = count

        async def work(self, task):
            return self.count

    app = App("memory")
    counter = app.add("counter", Counter, count=3)
    assert run(app, lambda: counter.ask("How many?")) == 3


# -- what would happen in silence


def slow_model(seconds):
    async def reply(_messages):
        await asyncio.sleep(seconds)
        return "done"

    return ScriptedProvider(reply)


class SlowWorker(Worker):
    async def work(self, task):
        await asyncio.sleep(5)


@pytest.mark.parametrize(
    ("arguments", "options", "sessions", "is_told"),
    [
        pytest.param((LLMAgent, slow_model(5)), {}, ["ann", "bob", "cy"], True, marks=pytest.mark.soak),
        pytest.param((LLMAgent, slow_model(5)), {}, [None, None, None], True, marks=pytest.mark.soak),
        ((LLMAgent, slow_model(5)), {"concurrency": 2}, ["ann", "bob", "cy"], True),
        pytest.param((SlowWorker,), {}, ["ann", "bob", "cy"], True, marks=pytest.mark.soak),
        ((LLMAgent, slow_model(5)), {"concurrency": 3}, ["ann", "bob", "cy"], False),
        ((LLMAgent, slow_model(5)), {}, ["ann", "ann", "ann"], False),
        pytest.param((LLMAgent, slow_model(0.1)), {}, ["ann", "bob", "cy"], False, marks=pytest.mark.soak),
        ((SlowWorker,), {}, [None, None, None], False),
    ],
)
def test_chats_that_queue_are_logged_once(arguments, options, sessions, is_told, caplog):
    app = App("memory")
    desk = app.add("desk", *arguments, **options)
    run(app, lambda: asyncio.gather(*(desk.options(session=each).ask("Hello") for each in sessions)))
    said = warnings(caplog, "concurrency")
    assert len(said) == is_told
    assert all("app.add('desk', …, concurrency=50)" in line for line in said)


def test_a_chat_that_arrives_long_after_its_agent_became_busy_is_logged_too(caplog):
    app = App("memory")
    desk = app.add("desk", LLMAgent, slow_model(40))

    async def main():
        desk.submit("A long report.")
        await asyncio.sleep(20)
        assert not warnings(caplog, "concurrency")
        desk.submit("Hello")
        await asyncio.sleep(2)
        assert warnings(caplog, "concurrency")

    run(app, main)


# -- a busy model


@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_busy_model_votes_and_bids_but_begins_no_other_task(is_shared, tmp_path):
    app, finish, begun = App(f"sqlite:{tmp_path}/chat.db" if is_shared else "memory"), asyncio.Event(), []

    async def reply(messages):
        if "report" in messages[-1].content:
            begun.append(1)
            await finish.wait()
        return "7" if "sealed bid" in messages[-1].content else "yes"

    board = app.pool("board", governance="democratic")
    writer = board.add(app.add("writer", LLMAgent, ScriptedProvider(reply)))
    board.add(app.add("clerk", Member))
    async with app.workers(), asyncio.timeout(30):
        reports = [writer.submit("A report."), writer.submit("Another report.")]
        while not begun:  # noqa: ASYNC110  # nothing announces it
            await asyncio.sleep(0.01)
        ballot, bidding = await asyncio.gather(board.ballot("Ship?", ["yes", "no"]), board.bidding("a piano"))
        assert (ballot.votes, bidding.bids, begun) == ({"writer": "yes"}, {"writer": 7}, [1])
        finish.set()
        await asyncio.gather(*reports)
    app.tasks.store.close()
