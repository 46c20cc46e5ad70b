"""`StoreCheckpointer` on its own."""

import operator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Annotated, TypedDict

import pytest
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.graph import END, START, StateGraph
from langgraph.types import Command, interrupt

from converge.core.errors import ForeignRecord
from converge.core.plain import pack
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import unreadable_records
from converge.langgraph import StoreCheckpointer
from tests.integrations.langgraph.graphs import chain

THREAD = {"configurable": {"thread_id": "ann"}}
SKIPPED = {
    "prune": "a checkpoint is stored as its difference from its parent, so the parent has to stay",
    "delete_for_runs": "the same; delete_thread removes a whole thread",
}


class Notes(TypedDict):
    notes: Annotated[list, operator.add]


@pytest.fixture(params=["memory", "sqlite", *(pytest.param(each, marks=pytest.mark.soak) for each in ("file", "pg"))])
def any_store(request, tmp_path):
    with ExitStack() as stack:
        if request.param == "pg":
            from local_postgres import LocalPostgres

            from converge.extensions.storage.postgres import PostgresStore

            store = PostgresStore(stack.enter_context(LocalPostgres()).url)
        elif request.param == "file":
            from converge.extensions.storage.file import FileStore

            store = FileStore(tmp_path)
        else:
            store = SQLiteStore(tmp_path / "store.db") if request.param == "sqlite" else MemoryStore()
        yield stack.enter_context(store)


async def test_it_passes_the_conformance_suite(any_store):
    @checkpointer_test(name="StoreCheckpointer")
    async def checkpointer():
        yield StoreCheckpointer(any_store)

    results = (await validate(checkpointer)).results
    assert [failure for each in results.values() for failure in each.failures] == []
    assert {name for name, each in results.items() if not each.passed} == SKIPPED.keys()
    assert [*unreadable_records(any_store)] == []


def asking_graph(store):
    def ask(state):
        return {"notes": [interrupt("What?")]}

    return chain(Notes, ask, checkpointer=StoreCheckpointer(store))


def test_another_process_resumes_forks_and_deletes_a_thread(store):
    first, second = asking_graph(store), asking_graph(store)
    first.invoke({"notes": ["a long first note"]}, THREAD)
    asked = first.get_state(THREAD).config
    assert second.invoke(Command(resume="b"), THREAD) == {"notes": ["a long first note", "b"]}
    assert first.get_state(THREAD).values == {"notes": ["a long first note", "b"]}
    fork = first.update_state(asked, {"notes": ["c"]})
    assert second.get_state(fork).values == {"notes": ["a long first note", "c"]}
    assert {each.config["configurable"]["thread_id"] for each in second.checkpointer.list(None)} == {"ann"}
    second.checkpointer.delete_thread("ann")
    assert store.list() == []
    second.invoke({"notes": ["new"]}, THREAD)
    assert first.get_state(THREAD).values == {"notes": ["new"]}


def test_writers_that_race_lose_nothing(store):
    def put(_):
        checkpointer = StoreCheckpointer(store)
        for _ in range(25):
            checkpointer.put(THREAD, empty_checkpoint(), {}, {})

    with ThreadPoolExecutor(4) as threads:
        [*threads.map(put, range(4))]
    assert len([*StoreCheckpointer(store).list(THREAD)]) == 100


def test_a_missing_record_is_an_error_and_not_a_shorter_history(store):
    asking_graph(store).invoke({"notes": []}, THREAD)
    store.delete(store.list()[1])
    with pytest.raises(ForeignRecord, match="the thread 'ann' is missing or invalid"):
        asking_graph(store).get_state(THREAD)


def test_a_long_run_grows_linearly_and_lists_no_keys(store, monkeypatch):
    builder = StateGraph(Notes).add_node("note", lambda state: {"notes": ["x" * 2000]}).add_edge(START, "note")
    builder.add_conditional_edges("note", lambda state: END if len(state["notes"]) == 60 else "note")
    with monkeypatch.context() as patch:
        patch.setattr(store, "list", None)
        builder.compile(checkpointer=StoreCheckpointer(store)).invoke({"notes": []}, THREAD)
    assert sum(len(pack(store.get(key))) for key in store.list()) < 4 * 60 * 2000  # whole lists would be 30 times
    assert StoreCheckpointer(store).get(THREAD)["channel_values"]["notes"] == ["x" * 2000] * 60
