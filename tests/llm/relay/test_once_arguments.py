"""`once` never gives a call the result of another one."""

import asyncio
import os
import subprocess
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from types import SimpleNamespace
from typing import Annotated
from uuid import uuid4

import attrs
import pytest
lazy from agents import RunContextWrapper
lazy from langchain_core.messages import AIMessage
lazy from langchain_core.runnables import RunnableConfig
lazy from langgraph.graph import MessagesState, StateGraph
lazy from langgraph.prebuilt import InjectedState, ToolNode, ToolRuntime
lazy from mcp.server.mcpserver import Context
lazy from pydantic_ai import RunContext, RunUsage
lazy from pydantic_ai.models.test import TestModel

from converge.app import App, Memo, current_call
from converge.core.tools import calling
from converge.extensions.llm import once
from converge.extensions.llm._relay.fingerprint import Fingerprint
from converge.extensions.storage.memory import MemoryStore
from tests.llm.relay import arguments
from tests.llm.relay.arguments import ALL, ENCODED_BY_0_4, Attrs, Buy, Sell
from tests.llm.relay.shop import in_a_task
from tests.llm.relay.test_resume import is_first_attempt, twice

# What `once(pay)` of 0.4 returns for the value of 1, in a task whose `once_key` is "task".
KEYS_OF_0_4 = {
    "JSON": "3c7183e2d90894b74a33ac780a2a0013",
    "scalars": "56ee02e98b437cd78a8a8a2fbda22a2e",
    "dataclass": "d7abc8d11eb7aa58ce0dea10bf22c8ce",
    "named tuple": "a8df33f2b0e54ac06202070186358ccd",
    "model": "8f0cea67cfca49e480ded25561d83429",
    "root model": "f206b9f8697fc0809a205f50970b42cd",
    "pydantic dataclass": "d7abc8d11eb7aa58ce0dea10bf22c8ce",
    "set of attrs": "250285462c22916d5a62b93bad9cd2a1",
    "tuple as key": "558c34ac103c876b77cab4c69f362749",
    "object with a text": "190bfd42b8d5e6fa30579887edee2b3e",
    "unstorable field": "a3752b64f86e352ac4d5ef9a6cf640c2",
    "attrs": "9e9593297bc1f29e0764ef6b3de1651d",
    "struct": "19bdfe332b694e64786fd401c53c054c",
    "installed dataclass": "33921b60901297902e7c0f802948e338",
    "extra field": "aa6d73be3224eb91422586b4f9955c35",
    "pydantic 1": "e6bad9368eb03b189a86206ed73d142d",
    "secret": "121b1f878518438a9cc00a33de0d36a1",
    "URL": "e6fc9da9c46dcbc456b6b90b23e05f29",
    "deque": "26fd850bd239328387559dcc9f0f8cdf",
    "user dict": "9dd92206b71b5a6eaf38948afb2cf064",
    "bytearray": "7ba73e7299bf7734caf751bc29b7112c",
    "address": "dc480423265d9f2944349c59062a847f",
    "pattern": "cc2aebb85be8cfe4a35b99952b9118ef",
    "hidden in a set": "63fc82d21f608773904f98733436a49e",
    "hidden in a key": "42b37e9089fbd7d33e0761a4e61f7140",
    "cycle": "7e96722c1f33e3fd52c2d196aae3490c",
    "attrs with an unstorable field": "9e9593297bc1f29e0764ef6b3de1651d",
}


def pay(order):
    return current_call().once_key


def receipt(*args, **kwargs):
    return uuid4().hex


def in_changing_order():
    return (1, 2) if is_first_attempt() else (2, 1)


async def assert_each_keeps_its_result(call):
    async def body():
        return {number: call(number) for number in in_changing_order()}

    first, second = await twice(body)
    assert first == second
    assert first[1] != first[2]


@pytest.mark.soak_cases(
    "pydantic dataclass",
    "set of attrs",
    "tuple as key",
    "object with a text",
    "unstorable field",
    "attrs",
    "extra field",
    "deque",
    "user dict",
    "bytearray",
    "pattern",
    "hidden in a set",
    "hidden in a key",
    "cycle",
    "attrs with an unstorable field",
)
@pytest.mark.parametrize("kind", ALL)
async def test_calls_in_another_order_keep_their_results(kind):
    await assert_each_keeps_its_result(lambda number: once(receipt)(ALL[kind](number)))


@dataclass(frozen=True)
class Account:
    number: int

    def close(self):
        return receipt()


@pytest.mark.parametrize(
    "call",
    [
        lambda number: once(receipt)(self=Attrs(number)),
        lambda number: once(lambda self: receipt())([number]),
        lambda number: once(Account.close)(Account(number)),
        lambda number: once(Account(number).close)(),
    ],
)
async def test_a_value_counts_as_self(call):
    await assert_each_keeps_its_result(call)


async def test_a_toolkit_that_its_calls_change_does_not_count(caplog):
    @dataclass
    class Shop:
        sold: list = field(default_factory=list)

        @once
        def sell(self, item):
            self.sold.append(item)

    async def body():
        shop = Shop()
        shop.sell("tea")
        shop.sell("jam")
        return shop.sold

    assert await twice(body) == [["tea", "jam"], []]
    assert caplog.text.count("Shop in calls of sell") == 1


async def test_a_call_keeps_its_result_after_its_class_has_moved():
    def call(number):
        order = make_dataclass("Order", ["number"])
        order.__module__ = "shop" if is_first_attempt() else "shop.models"
        return once(receipt)(order(number))

    await assert_each_keeps_its_result(call)


async def test_parallel_calls_keep_their_results():
    @once
    async def trade(order):
        return receipt()

    async def body():
        sides = (Buy, Sell) if is_first_attempt() else (Sell, Buy)
        calls = [(side(0), repeat) for side in sides for repeat in range(3)]
        results = await asyncio.gather(*(trade(order) for order, _ in calls))
        return dict(zip(calls, results, strict=True))

    first, second = await twice(body)
    assert first == second
    assert len({*first.values()}) == 6


async def test_the_key_of_a_failed_call_goes_to_no_other_call():
    def key_of_failure(number):
        keys = []

        def fail(order):
            keys.append(current_call().once_key)
            raise ConnectionError

        with suppress(ConnectionError):
            once(fail)(ALL["two classes"](number))
        return keys

    await assert_each_keeps_its_result(key_of_failure)


@pytest.mark.soak_cases(
    "dataclass",
    "named tuple",
    "model",
    "root model",
    "pydantic dataclass",
    "struct",
    "address",
    "hidden in a key",
    "cycle",
)
@pytest.mark.parametrize("kind", KEYS_OF_0_4)
async def test_a_call_has_the_key_that_it_has_in_0_4(kind):
    async def body():
        with calling(attrs.evolve(current_call(), once_key="task")):
            return once(pay)(ALL[kind](1))

    assert await in_a_task(body) == KEYS_OF_0_4[kind]


@pytest.mark.soak_cases("named tuple", "model", "set of attrs", "tuple as key", "struct", "address")
@pytest.mark.parametrize("kind", KEYS_OF_0_4)
async def test_a_result_of_0_4_is_used_unless_it_may_be_that_of_another_call(kind, caplog):
    async def body():
        stored = Memo("once")
        stored.key = KEYS_OF_0_4[kind]
        stored.put({"result": "from 0.4", "changed": {}, "removed": []})
        with calling(attrs.evolve(current_call(), once_key="task")):
            return once(pay)(ALL[kind](1))

    result = await in_a_task(body)
    if kind in ENCODED_BY_0_4:
        assert result == "from 0.4"
    else:
        assert result not in ("from 0.4", KEYS_OF_0_4[kind])
        assert "pay runs again" in caplog.text


def test_the_fingerprint_in_stored_keys_does_not_change():
    order = Attrs({"due": date(2030, 1, 1), "items": {"tea", "jam"}})
    assert Fingerprint(order).digest == "d00ecf221713794237e8ca283967a7b434798d1fa295bc4519f6589c87b7e89e"


def test_arguments_look_the_same_in_a_script_with_another_hash_seed():
    command = [sys.executable, "-m", arguments.__name__]
    printed = subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": "7"}, text=True)
    assert printed.split() == arguments.digests()


async def test_a_secret_is_not_stored():
    async def body():
        once(pay)(ALL["secret"](1))

    store = MemoryStore()
    await in_a_task(body, App(store))
    assert "password" not in repr([(key, store.get(key)) for key in store.list("")])


async def test_another_object_is_ignored_with_one_warning(caplog):
    @once
    def ring(number, bell):
        return receipt()

    await assert_each_keeps_its_result(lambda number: ring(number, threading.Event()))
    assert caplog.text.count("once() ignores the Event in calls of ring") == 1


async def test_a_change_of_a_record_in_the_state_is_restored():
    @once
    def replace(context):
        context.state["order"] = Attrs(2)

    async def body():
        state = {"order": Attrs(1)}
        replace(SimpleNamespace(state=state))
        return state

    assert await twice(body) == [{"order": Attrs(2)}] * 2


async def test_the_contexts_of_frameworks_and_their_subclasses_are_ignored_in_silence(caplog):

    class Mine(RunContextWrapper):
        pass

    def call(number):
        run = RunContext(deps=uuid4(), model=TestModel(), usage=RunUsage())
        wrappers = [RunContextWrapper(uuid4()), Mine(uuid4())]
        return once(receipt)(number, run, *wrappers, Context())

    await assert_each_keeps_its_result(call)
    assert "ignores" not in caplog.text


async def test_of_what_langgraph_injects_only_the_users_settings_count(caplog):

    @once
    def refund(runtime: ToolRuntime, config: RunnableConfig, state: Annotated[dict, InjectedState]) -> str:
        """Refund the customer."""
        return receipt()

    graph = StateGraph(MessagesState).add_node("tools", ToolNode([refund])).set_entry_point("tools").compile()

    def call(number):
        asked = AIMessage("", tool_calls=[{"name": "refund", "args": {}, "id": "1"}])
        config = {"configurable": {"customer": number, "thread_id": uuid4().hex}}
        return graph.invoke({"messages": [asked]}, config)["messages"][-1].content

    await assert_each_keeps_its_result(call)
    assert "ignores" not in caplog.text
