"""An LLMAgent's budget and memory follow its name: to another folder, to a new key, and among live replicas."""

import asyncio
import hashlib
import runpy
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from converge.coordination.members import Members
from converge.coordination.pool_manager import PoolManager
from converge.core.message import Message
from converge.extensions.llm import Budget, MemoryWindow
from converge.extensions.storage.sqlite import SQLiteStore
from tests.llm.agent.conftest import Model

PROGRAM = """
from converge.app import App, Worker
from converge.extensions.llm import LLMAgent

app, made = App(URL), {}

def ada(identity):
    return made.setdefault("ada", LLMAgent(identity, MODEL, **OPTIONS))

def bob(identity):
    return made.setdefault("bob", Worker(identity))

team = app.pool("team")
asked = team.add(app.add("ada", ada))
team.add(app.add("bob", bob))
"""


@pytest.fixture
def store(tmp_path):
    with SQLiteStore(tmp_path / "s.db") as opened:
        yield opened


@pytest.fixture
def machine(tmp_path, store):
    def load(folder, *answers, **options):
        (file := tmp_path / folder / "program.py").parent.mkdir(exist_ok=True)
        file.write_text(PROGRAM)
        given = {"URL": f"sqlite:{tmp_path}/s.db", "MODEL": Model(*answers or ["ok"] * 99), "OPTIONS": options}
        return SimpleNamespace(**runpy.run_path(str(file), given))

    return load


async def tell(here, text):
    """Let bob write to ada. Return the texts that her model has been shown, without its own."""
    message = Message(recipient=here.made["ada"].id, payload={"text": text})
    await here.made["bob"].context.network.request(message, 20)
    return [each.content for each in here.MODEL.shown[-1] if each.role == "user"]


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110  # nothing signals it
            await asyncio.sleep(0.01)


def spent(store):
    (key,) = store.list("conversation:")
    return store.get(key)["spent"]


async def test_they_follow_the_name_to_an_empty_folder_and_a_rotated_key(machine, store):
    keys, said = set(), []
    for folder, text in [("a", "one"), ("b", "two"), ("b", "three")]:
        if text == "three":
            for name in ("ada", "bob"):
                Members(PoolManager(store)).rotate(name)
        here = machine(folder, budget=Budget(requests=3))
        async with here.app.workers():
            said.append(text)
            assert await tell(here, text) == said
            assert here.made["ada"].spent.requests == len(said)
            keys |= {agent.id for agent in here.made.values()}
    assert len(keys) == 6
    assert (spent(store)["requests"], spent(store)["input_tokens"]) == (3, 300)


async def test_a_message_to_its_former_key_is_answered(machine):
    old, new = machine("a"), machine("b")
    async with old.app.workers():
        await tell(old, "one")
    async with new.app.workers():
        bob = new.made["bob"].context.network
        await bob.send(Message(recipient=old.made["ada"].id, payload={"text": "two"}))
        await until(lambda: new.made["ada"].counts.values["decisions"])


@pytest.mark.parametrize("shared", [None, True])
async def test_live_replicas_add_to_one_history_and_one_record(machine, store, shared):
    one, two = (machine(folder, memory=MemoryWindow(shared=shared)) for folder in "ab")
    async with one.app.workers(), two.app.workers():
        await asyncio.gather(*(tell(each, f"{n}{at}") for n in range(3) for at, each in enumerate((one, two))))
        assert sorted(await tell(one, "last")) == ["00", "01", "10", "11", "20", "21", "last"]
    assert (spent(store)["requests"], spent(store)["output_tokens"]) == (7, 70)


@pytest.mark.parametrize(
    "budget",
    [
        Budget(requests=5),
        pytest.param(Budget(tokens=500), marks=pytest.mark.soak),
        pytest.param(Budget(money=0.00045, input_price=1.0, output_price=0), marks=pytest.mark.soak),
    ],
    ids=["requests", "tokens", "money"],
)
async def test_live_replicas_spend_from_one_budget(machine, store, budget):
    both = asyncio.Event()

    async def reply(_):
        if all(each.MODEL.calls for each in replicas):
            both.set()
        await both.wait()
        return "ok"

    replicas = [machine(folder, *[reply] * 99, budget=budget, max_output_tokens=10) for folder in "ab"]
    async with AsyncExitStack() as stack:
        for each in replicas:
            await stack.enter_async_context(each.app.workers())
        for each in replicas * 6:
            message = Message(recipient=each.made["ada"].id, payload={"text": "x" * 400})  # 100 tokens, as it reports
            await each.made["bob"].context.network.send(message)
        await until(lambda: all(each.made["ada"].exhausted for each in replicas))
    assert sum(each.MODEL.calls for each in replicas) == 5
    assert (spent(store)["requests"], spent(store)["input_tokens"]) == (5, 500)


async def test_a_replica_waits_for_what_the_running_call_of_another_leaves(machine):
    go = asyncio.Event()

    async def slow(_):
        await go.wait()
        return "ok"

    one, two = machine("a", slow, budget=Budget(tokens=1_000)), machine("b", budget=Budget(tokens=1_000))
    async with one.app.workers(), two.app.workers():
        first = asyncio.create_task(tell(one, "one"))
        await until(lambda: one.MODEL.calls)
        second = asyncio.create_task(tell(two, "two"))
        await until(lambda: two.made["ada"].spent.output_tokens >= 1_000)
        go.set()
        await asyncio.gather(first, second)
    assert two.MODEL.options[0]["max_output_tokens"] == 890


async def test_what_a_second_key_has_stored_before_there_were_seats_is_added_once(machine, store):
    one, two = machine("a"), machine("b")
    async with one.app.workers(), two.app.workers():
        ada, bob = two.made["ada"].id, two.made["bob"].id
    seat = f"conversation:{one.made['ada'].id}"
    store.put(seat, {"memory": [], "spent": {"since": 1.0, "requests": 10}})
    store.put(f"conversation:{ada}", {"memory": [], "spent": {"since": 2.0, "requests": 5}})
    history = hashlib.sha256(ascii((ada, bob, True)).encode()).hexdigest()
    store.put(f"agent-session:{history}", {"state": [["before", "ok"]], "used_at": 2e9})
    for count in (1, 2):
        async with (again := machine("b")).app.workers():
            assert await tell(again, "now") == ["before", *["now"] * count]
        assert store.get(seat)["spent"]["requests"] == 15 + count
