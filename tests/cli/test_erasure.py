"""`converge forget --user` erases all that a user's tasks have written, or exits with 1 and says what is left."""

import asyncio
import base64
import os
import re
import shlex
from contextlib import closing, suppress
from dataclasses import dataclass

import apsw
import httpx
import pytest
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.config import get_store
from langgraph.graph import START, MessagesState, StateGraph
from local_postgres import LocalPostgres

from converge.app import (
    App,
    Member,
    Table,
    TaskFailed,
    Turn,
    answer,
    current_call,
    current_journal,
    emit,
    negotiate,
    receive,
    remember,
    set_state,
    tool,
)
from converge.application._store_names import named_store
from converge.chat import chat_api
from converge.coordination.approvals import Approvals
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView
from converge.langgraph import StoreCheckpointer
from converge.langgraph._store import _key
from tests.cli.erasing import expire_tasks, holding
from tests.llm.agent.delegating import calls

WORDS = {"ann": "MULBERRY", "bob": "QUINCE"}
WAYS = """argument large result error key index detached keyed step stream state event question session fact stop
schedule published hop review machine dead asked ballot auction negotiation item chat file approval reason""".split()  # noqa: SIM905
STORE = "sqlite:shop.db"


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110  # nothing announces it
            await asyncio.sleep(0.05)


def is_idle(store):
    return not store.list("mail:") and not any(task.is_open for task in StoreView(store).tasks())


def contents(store):
    return {key: repr(store.get(key)) for key in store.list("")}


def in_files(folder, text):
    return any(text.encode() in file.read_bytes() for file in folder.glob("shop.db*") if file.is_file())


def graph_that_puts(namespace):
    """Return a graph that stores its question under the namespace that `namespace(user)` returns."""

    def chat(state):
        get_store().put(namespace(current_call().user), "note", {"text": state["messages"][-1].content})
        return {"messages": [("ai", "noted")]}

    return StateGraph(MessagesState).add_node(chat).add_edge(START, "chat").compile()


def run_printed_commands(converge, report):
    commands = re.findall(r"run `converge (.+?)`", report)
    assert commands
    for command in dict.fromkeys(commands):
        name, *arguments = shlex.split(command)
        confirmation = ["--yes"] if "--session" in command else []
        done = converge(name, *arguments, *confirmation)
        assert done.code == 0, done.err


@pytest.fixture
def app(converge, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", STORE)
    return App(STORE)


@pytest.fixture
def forget(converge):
    return lambda user="ann": converge("forget", "--user", user, "--yes")


@pytest.fixture
def store(app, tmp_path):
    with SQLiteStore(tmp_path / "shop.db") as store:
        yield store


# -- every way in


class Voter(Member):
    def vote(self, question, options):
        return options[0]

    def bid(self, item):
        return 3


@dataclass
class Terms:
    text: str


def add_jobs(app):
    """Return a coroutine function that has `say(way)` stored by tasks and workflows."""

    @app.task(index=["topic"])
    async def echo(text: str, topic: str = "") -> str:
        return text.replace("argument", "result")

    @app.task
    async def fail(text: str) -> None:
        raise ValueError(text.replace("argument", "error"))

    @app.step
    async def pay(text: str) -> str:
        return current_call().once_key + text

    amounts = iter(range(100))

    @app.task
    async def pay_and_fail(text: str) -> None:
        await payment.submit(f"{text} {next(amounts)}")
        raise ValueError("after the payment")

    @app.workflow
    async def payment(text: str) -> None:
        await pay(text)

    @app.workflow
    async def order(words: dict[str, str]) -> None:
        await pay(words["step"])
        await emit(words["stream"])
        await set_state(words["state"])
        await current_journal().save_session(words["session"])
        await remember("diet", words["fact"])
        await echo.options(detached=True).submit(words["detached"])
        await echo.options(key=words["keyed"]).submit(words["keyed"])
        await receive("address")
        await answer("repeat", lambda text: text)

    async def plant(user, say):
        await echo.options(user=user, key=say("key")).submit(say("argument"), topic=say("index"))
        await echo.options(user=user).submit(say("large") * 2_000)
        echo.options(user=user).schedule(user).set("0 8 1 1 *", say("schedule"))
        with suppress(TaskFailed):
            await fail.options(user=user).submit(say("argument"))

        ways = ("step", "stream", "state", "session", "fact", "detached", "keyed")
        handle = order.options(user=user, session=say("session")).submit({way: say(way) for way in ways})
        await handle.send("address", say("event"))
        await handle.ask("repeat", say("question"))
        await handle

        # The retry pays in other words, so it stops for a person, who cancels it.
        first = pay_and_fail.options(user=user).submit(say("stop"))
        with suppress(TaskFailed):
            await first
        retry_id = app.tasks.requeue(first.id)
        await until(lambda: any("payment" in need.kind for need in StoreView(app.tasks.store).needs()))
        app.tasks.cancel_task(retry_id)

    return plant


def add_topics(app):
    first = app.topic("first", str)
    second = app.topic("second", str)
    poisoned = app.topic("poisoned", str)

    @app.task
    async def archive(text: str) -> None: ...

    auditors = app.pool("auditors", governance="democratic")
    auditors.add(app.add("auditor", Voter))

    @app.workflow
    async def review(text: str) -> None:
        await archive.options(detached=True).submit(text)
        await auditors.vote(text, ["yes", "no"])

    @app.agent
    async def clerk(text: str) -> str:
        await archive.submit(text)
        return text

    @first.subscribe(each="deployment")
    async def pass_on(text: str) -> None:
        assert current_call().user is None
        assert not current_call().budgets
        assert not current_call().rights
        await second.publish(text.replace("published", "hop"))
        await clerk.ask(text.replace("published", "asked"))

    @second.subscribe(each="deployment")
    async def keep(text: str) -> None:
        await archive.options(detached=True).submit(text)
        await review.submit(text.replace("hop", "review"))

    @first.subscribe(each="machine")
    async def on_machine(text: str) -> None:
        await archive.submit(text.replace("published", "machine"))

    @poisoned.subscribe(each="machine")
    async def choke(text: str) -> None:
        raise ValueError(text)

    @app.workflow
    async def publish_as_step(text: str) -> None:
        await first.publish(text)

    @app.task
    async def publish(text: str) -> None:
        await first.publish(text)
        await poisoned.publish(text.replace("published", "dead"))

    async def plant(user, say):
        await publish_as_step.options(user=user).submit(say("published"))
        await publish.options(user=user).submit(say("published"))
        store = app.tasks.store
        await until(lambda: "dead-letter" in holding(store, say("dead")))

    return plant


def add_polls(app):
    board = app.pool("board", governance="democratic")
    board.add(app.add("voter", Voter))
    board.add(app.add("adviser", LLMAgent, ScriptedProvider(lambda said: "yes" if "Vote" in str(said) else "5")))

    @app.task
    async def seller(table: Table[Terms]) -> Turn[Terms]:
        return Turn("offer", Terms(table.about))

    @app.task
    async def buyer(table: Table[Terms]) -> Turn[Terms]:
        return Turn("accept")

    @app.workflow
    async def decide(question: str, about: str) -> None:
        await board.vote(question, ["yes", "no"])
        await negotiate(about, Terms, [seller, buyer])

    @app.task
    async def sell(item: str) -> None:
        await board.auction(item)

    async def plant(user, say):
        await decide.options(user=user).submit(say("ballot"), say("negotiation"))
        await sell.options(user=user).submit(say("auction"))

    return plant


def add_agents(app):
    graph = app.add("graph", graph_that_puts(lambda user: ("memories", user)))

    @tool(approval=True)
    async def ship(address: str) -> str:
        return "shipped"

    def model(said):
        if said[-1].role == "tool":
            return "done"
        return calls("ship", address=re.search(r"\w+-approval", str(said))[0])

    desk = app.add("desk", LLMAgent, ScriptedProvider(model), tools=[ship])
    helper = app.add("helper", LLMAgent, ScriptedProvider(lambda said: "read"))

    async def plant(user, say):
        await graph.options(user=user, session=f"graph of {user}").ask(say("item"))

        shipping = desk.options(user=user).submit(say("approval"))
        approvals = Approvals(app.tasks.store)
        await until(approvals.waiting)
        approvals.approve(approvals.waiting()[0].id, by="carol", reason=say("reason"))
        await shipping

        url = "data:text/plain;base64," + base64.b64encode(say("file").encode()).decode()
        file = {"type": "file", "mediaType": "text/plain", "filename": say("file") + ".txt", "url": url}
        message = {"id": "m1", "role": "user", "parts": [{"type": "text", "text": say("chat")}, file]}
        api = chat_api(app, helper, user=lambda request: user)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://localhost") as client:
            (await client.post("/chat", json={"id": "t1", "message": message})).raise_for_status()

    return plant


@pytest.fixture(params=["sqlite", "postgres"])
def store_name(request):
    if request.param == "sqlite":
        yield STORE
        return
    with LocalPostgres(fsync="off") as server:
        yield f"{server.url}?schema=s{os.urandom(6).hex()}"


@pytest.mark.quick_cases("sqlite-False")
@pytest.mark.parametrize("have_expired", [False, True])
def test_no_way_into_the_store_keeps_her_words(converge, store_name, have_expired, tmp_path, monkeypatch):
    monkeypatch.setattr("converge.runtime._inbox._FIRST_PAUSE_SEC", 0.001)  # between the tries at a dead letter
    app = App(store_name, hooks=["replay"])
    planters = [add(app) for add in (add_jobs, add_topics, add_polls, add_agents)]

    async def main():
        for user, word in WORDS.items():
            await asyncio.gather(*(plant(user, f"{word}-{{}}".format) for plant in planters))
        await until(lambda: is_idle(app.tasks.store))

    app.run(main())
    with closing(named_store(store_name).open(create=False)) as store:
        planted = str(contents(store))
        assert [way for way in WAYS if f"MULBERRY-{way}" not in planted] == []
        if have_expired:
            expire_tasks(store)
        before = contents(store)
        done = converge("forget", "--user", "ann", "--yes", "--store", store_name)
        after = contents(store)

    assert done.code == 0, done.err
    assert [key for key, value in after.items() if "MULBERRY" in key + value] == []
    of_bob = {key: value for key, value in before.items() if "QUINCE" in key + value and key != "replay:messages"}
    assert {key: after.get(key) for key in of_bob} == of_bob
    assert "QUINCE" in after["replay:messages"]
    if store_name == STORE:
        assert (in_files(tmp_path, "MULBERRY"), in_files(tmp_path, "QUINCE")) == (False, True)


# -- what is left


def test_an_open_subscriber_is_listed_until_it_is_cancelled(app, store, converge, forget):
    orders = app.topic("orders", str)

    @orders.subscribe(each="deployment")
    async def invoice(text: str) -> None:
        await asyncio.Event().wait()

    @app.workflow
    async def order(text: str) -> None:
        await orders.publish(text)

    app.run(order.options(user="ann").submit("MULBERRY"))
    done = forget()
    assert done.code == 1
    run_printed_commands(converge, done.err)
    assert forget().code == 0
    assert not holding(store, "MULBERRY")


def test_what_may_serve_others_stays_and_is_listed_until_the_printed_commands_have_run(app, store, converge, forget):
    orders = app.topic("orders", str)

    @app.task
    async def notify(text: str) -> None: ...

    @app.workflow
    async def tally(text: str) -> None:
        await current_journal().save_session(text)

    @app.workflow
    async def inbox() -> None:
        await receive("mail")

    @orders.subscribe(each="deployment")
    async def tell_staff(text: str) -> None:
        await notify.options(user="bob").submit(text)

    @orders.subscribe(each="deployment")
    async def add_up(text: str) -> None:
        await tally.options(session="all; it's shared").submit(text)
        notify.schedule("daily digest").set("0 8 1 1 *", text)

    @app.task
    async def order(text: str, inbox_id: str) -> str:
        await orders.publish(text)
        await inbox.handle(inbox_id).send("mail", text)
        return text

    @app.workflow
    async def nightly(inbox_id: str) -> str:
        return await order.options(user="ann").submit("MULBERRY", inbox_id)

    async def main():
        await nightly.submit((await inbox.submit().stored()).id)
        await until(lambda: is_idle(store))

    app.run(main())
    first, second = forget(), forget()
    assert (first.code, second.code) == (1, 1)
    for reason in ("works for another", "works for no user", "sent it an event", "added to a session", "was set for"):
        assert reason in second.err
    assert [task.user for task in StoreView(store).tasks()].count("bob") == 1

    run_printed_commands(converge, second.err)
    assert forget().code == 0
    assert not holding(store, "MULBERRY")
    assert not store.list("erasure-left:") + store.list("find:")
    assert converge("store", "check").code == 0


def test_an_open_workflow_keeps_its_ballot_and_the_tasks_of_its_events(app, store, converge, forget):
    orders = app.topic("orders", str)
    board = app.pool("board", governance="democratic")
    board.add(app.add("voter", Voter))

    @orders.subscribe(each="deployment")
    async def invoice(text: str) -> None: ...

    @app.workflow
    async def order(text: str) -> None:
        await orders.publish(text)
        await board.vote(text, ["yes", "no"])
        await set_state("voted")
        await receive("never")

    async def main():
        handle = await order.options(user="ann").submit("MULBERRY").stored()
        await until(lambda: handle.state() and any(not task.is_open for task in StoreView(store).tasks()))

    app.run(main())
    done = forget()
    assert (done.code, done.out) == (1, "Deleted 0 tasks.\n")
    assert "Left ballot:" in done.err
    converge("cancel", "--user", "ann", "--yes")
    assert forget().code == 0
    assert not holding(store, "MULBERRY")


def test_an_unread_event_is_listed(app, store, converge, forget):
    orders = app.topic("orders", str)
    is_handling = asyncio.Event()

    @orders.subscribe(each="machine")
    async def show(text: str) -> None:
        is_handling.set()
        raise ValueError("not now")

    @app.task
    async def order(text: str) -> None:
        await orders.publish(text)

    async def main():
        await order.options(user="ann").submit("MULBERRY")
        await is_handling.wait()

    app.run(main())
    done = forget()
    assert done.code == 1
    run_printed_commands(converge, done.err)
    assert forget().code == 0
    assert not holding(store, "MULBERRY")


def test_only_items_of_her_tasks_under_her_id_are_erased_and_her_others_are_listed(app, store, converge, forget):
    own = app.add("own", graph_that_puts(lambda user: ("memories", user)))
    order = app.add("order", graph_that_puts(lambda user: ("orders", "42")))
    shared = app.add("shared", graph_that_puts(lambda user: ("rooms", "42")))
    faq = app.add("faq", graph_that_puts(lambda user: ("faq",)))

    async def main():
        for graph, user in [(own, "42"), (own, "7"), (order, "7"), (shared, "42"), (shared, "7"), (faq, "42")]:
            await graph.options(user=user).ask(f"by {user}")

    app.run(main())
    for namespace, value in {("user_42",): {}, ("notes",): {"of": 42}, ("421",): {}}.items():
        item = {"namespace": namespace, "key": "old", "value": value, "created_at": "2026-01-01T10:42:42+00:00"}
        store.put(_key(namespace, "old"), [*BaseCheckpointSaver.serde.dumps_typed(item)])

    done = forget("42")
    assert done.code == 1
    assert sorted(re.findall(r"' in \('(\w+)'", done.err)) == ["faq", "notes", "rooms", "user_42"]
    run_printed_commands(converge, done.err)
    assert forget("42").code == 0
    staying = [_key(("memories", "7"), "note"), _key(("orders", "42"), "note"), _key(("421",), "old")]
    assert store.list("langgraph-item:") == sorted(staying)


def test_an_item_that_a_subscriber_has_written_for_her_event_is_listed(app, forget):
    graph = app.add("graph", graph_that_puts(lambda user: ("orders",)))
    orders = app.topic("orders", str)

    @orders.subscribe(each="deployment")
    async def note(text: str) -> None:
        await graph.ask(text)

    @app.task
    async def order(text: str) -> None:
        await orders.publish(text)

    async def main():
        await order.options(user="ann").submit("MULBERRY")
        await until(lambda: is_idle(app.tasks.store))

    app.run(main())
    done = forget()
    assert (done.code, done.out) == (1, "Deleted 3 tasks.\n")
    assert "the user's tasks have written the item 'note' in ('orders',)" in done.err


def test_a_thread_of_checkpoints_that_her_task_has_written_is_listed(app, store, converge, forget):
    builder = StateGraph(MessagesState).add_node("chat", lambda state: {}).add_edge(START, "chat")
    graph = builder.compile(checkpointer=StoreCheckpointer(store))

    @app.task
    async def chat(text: str) -> None:
        await graph.ainvoke({"messages": [text]}, {"configurable": {"thread_id": current_call().user}})

    for user, word in WORDS.items():
        app.run(chat.options(user=user).submit(word))
    done = forget()
    assert done.code == 1
    run_printed_commands(converge, done.err)
    assert forget().code == 0
    assert not holding(store, "MULBERRY")
    assert "langgraph" in holding(store, "QUINCE")


def test_record_refuses_a_key_that_no_erasure_lists(store, converge):
    store.put("task:1", {})
    done = converge("forget", "--record", "task:1")
    assert (done.code, store.get("task:1")) == (2, {})
    assert "give a key that an erasure lists" in done.err


@pytest.mark.parametrize("selector", [["--user", "ann"], ["--session", "chat"], ["--older-than", "0s"]])
def test_a_reader_that_keeps_the_log_of_sqlite_is_reported(app, store, converge, tmp_path, monkeypatch, selector):
    monkeypatch.setattr("converge.extensions.storage.sqlite._database._LOG_WAIT_SEC", 0.1)
    assert converge("submit", "job", "--ask", "MULBERRY", "--user", "ann", "--session", "chat").code == 0
    converge("cancel", "--user", "ann", "--yes")
    with closing(apsw.Connection(str(tmp_path / "shop.db"))) as reader:
        reader.execute("BEGIN; SELECT count(*) FROM kv").fetchall()
        done = converge("forget", *selector, "--yes")
    assert done.code == 1
    assert "repeat this when that reader has finished" in done.err

    assert converge("forget", *selector, "--yes").code == 0
    assert not in_files(tmp_path, "MULBERRY")
