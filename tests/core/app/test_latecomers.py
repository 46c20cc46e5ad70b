"""Agents, members, pools and subscribers that are added while the workers run."""

import asyncio
import logging
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest

from converge.app import App, Member, Worker, current_call
from converge.application import _updater
from converge.coordination.pool_manager import PoolManager
from converge.core.decisions import Vote
from converge.extensions.storage.sqlite import SQLiteStore
from converge.plugins import default_manager


class Customer(Member):
    def __init__(self, identity, option="yes"):
        super().__init__(identity)
        self.option, self.count = option, 0

    def vote(self, question, options):
        return self.option

    def bid(self, item):
        return 1

    async def work(self, task):
        self.count += 1
        return [self.id, self.count]


class Broken(Customer):
    async def on_start(self):
        raise OSError("no line")


def app_in(folder, store):
    return eval("App(store)", {"__file__": str(folder / "shop.py"), "App": App, "store": store})


@pytest.fixture
def shared(tmp_path):
    with SQLiteStore(tmp_path / "s.db") as store:
        yield store


@pytest.fixture(params=["memory", "shared"])
def app(request, tmp_path):
    return app_in(tmp_path, "memory" if request.param == "memory" else request.getfixturevalue("shared"))


def logged(caplog, level=logging.WARNING):
    return [record.getMessage() for record in caplog.records if record.levelno >= level]


async def votes(pool):
    ballot = await pool.ballot("?", ["yes", "no"], timeout=20)
    assert not ballot.missing
    return ballot.votes


@pytest.mark.soak_except("memory")
async def test_a_pool_and_its_members_take_part_in_the_very_next_poll(app, caplog):
    async with app.workers():
        board = app.pool("board", governance={"use": "veto", "veto_agent_id": "bob"})
        ann = board.add(app.add("ann", Customer))
        await asyncio.to_thread(lambda: board.add(app.add("bob", Customer, "no")))
        assert await votes(board) == {"ann": "yes", "bob": "no"}
        board.add(app.add("cy", Customer))
        assert (await board.bidding("lamp", timeout=20)).bids == {"ann": 1, "bob": 1, "cy": 1}
        assert (await ann.ask("work"))[1] == 1
    assert not logged(caplog)


async def test_functions_schedules_and_subscribers_start():
    app, events, ticked = App(), asyncio.Queue(), asyncio.Event()
    async with app.workers():
        orders = app.topic("orders", int)

        @app.task
        def double(number: int) -> int:
            return 2 * number

        @app.agent
        async def clerk() -> str:
            return "hello"

        @app.every(1)
        async def tick() -> None:
            ticked.set()

        @orders.subscribe(each="machine")
        async def cache(order: int) -> None:
            events.put_nowait("cache")

        @orders.subscribe(each="deployment")
        async def invoice(order: int) -> None:
            events.put_nowait("invoice")

        await orders.publish(1)
        assert (await clerk.ask(), await double.submit(2)) == ("hello", 4)
        assert {await events.get(), await events.get()} == {"cache", "invoice"}
        await ticked.wait()


def test_a_task_adds_a_member_that_is_no_part_of_that_task():
    app, calls = App(), []
    board = app.pool("board", governance="democratic")

    class Curious(Customer):
        async def on_start(self):
            with pytest.raises(RuntimeError):
                calls.append(current_call())

    @app.task
    async def sign_up(name: str) -> dict[str, str]:
        board.add(app.add(name, Curious))
        return await votes(board)

    assert app.run(sign_up.submit("ann")) == {"ann": "yes"}
    assert app.run(sign_up.submit("bob")) == {"ann": "yes", "bob": "yes"}
    assert not calls


def test_an_agent_that_is_added_while_the_event_loop_rests_starts():
    with asyncio.Runner() as runner:  # as between an async fixture and its test
        app = runner.run(App().__aenter__())
        assert runner.run(app.add("ann", Customer).ask("work"))
        runner.run(app.__aexit__())


@pytest.mark.soak_except("shared")
async def test_a_running_agent_joins_a_pool_with_its_state_and_does_the_tasks_of_that_pool(app):
    board, ann = app.pool("board", governance="democratic"), app.add("ann", Customer)
    async with app.workers():
        key, _ = await ann.ask("work")
        handle = board.add(ann).submit("work")
        assert await handle == [key, 2]
        assert app.tasks.get_task(handle.id).pool_id == "board"
        assert await votes(board) == {"ann": "yes"}
    assert not app.tasks.store.get("pool:board")["members"]  # its key has ended with the run


@pytest.mark.soak_except("memory")
async def test_models_vote_whether_they_are_new_or_run_already(app):
    class Model(Worker):
        answers_by_task = (Vote,)

        async def work(self, task):
            return "no"

    board, old = app.pool("board", governance="democratic"), app.add("old", Model)
    with default_manager().override("agent", "model", Model):
        async with app.workers():
            board.add(old)
            board.add(app.add("new", "model"))
            assert await votes(board) == {"new": "no", "old": "no"}


async def test_a_late_pool_admits_by_its_token_and_follows_trust(caplog, monkeypatch):
    monkeypatch.setenv("POOL_TOKEN", "open sesame")
    app = App()
    async with app:
        pool = app.pool("p", admission={"use": "token", "token": {"env": "POOL_TOKEN"}}, trust="default")
        key, _ = await pool.add(app.add("ann", Customer)).ask("work")
    assert PoolManager(app.tasks.store).get_pool("p").trust_model.get_trust(key) > 0
    assert not logged(caplog)


async def test_a_kept_identity_is_that_of_the_next_run(tmp_path, shared):
    app = app_in(tmp_path, shared)
    ann = app.add("ann", Customer)
    async with app.workers():
        bob = app.keep_identity(app.add("bob", Customer))
        app.keep_identity(ann)
        keys = [(await agent.ask("work"))[0] for agent in (bob, ann)]
    async with app.workers():
        assert [(await agent.ask("work"))[0] for agent in (bob, ann)] == keys


@pytest.mark.soak_except("memory")
async def test_one_that_cannot_start_is_named_and_the_others_go_on(app, caplog):
    board = app.pool("board", governance="democratic")
    async with app.workers():
        board.add(app.add("broken", Broken))
        board.add(app.add("unknown", "no-such-plugin"))
        board.add(app.add("invalid", "llm", count=0))
        app.pool("typo", governance="democrat")
        board.add(app.add("ann", Customer))
        assert await votes(board) == {"ann": "yes"}
    names = [text.partition(" cannot start")[0] for text in logged(caplog, logging.ERROR)]
    assert names == ["broken", "unknown", "invalid", "pool 'typo'"]


async def test_a_start_that_waits_for_a_vote_does_not_hold_it_up(monkeypatch):
    monkeypatch.setattr(_updater, "_HOLD_LOCK_SEC", 0.05)
    app, seen = App(), asyncio.Queue()
    board = app.pool("board", governance="democratic")
    board.add(app.add("ann", Customer))

    class Asking(Customer):
        async def on_start(self):
            seen.put_nowait(await votes(board))

    async with app:
        app.add("asking", Asking)
        assert await seen.get() == {"ann": "yes"}


async def test_an_agent_that_is_added_during_the_start_starts():
    app = App()

    class Founder(Customer):
        async def on_start(self):
            app.add("ann", Customer)

    app.add("founder", Founder)
    async with app:
        assert await app.agents["ann"].ask("work")


async def test_a_latecomer_finishes_its_task_and_stops_with_the_run(tmp_path, shared):
    (tmp_path / "converge.toml").write_text("[run]\ngrace_sec = 20\n")
    app, began, steps = app_in(tmp_path, shared), asyncio.Event(), []

    class Slow(Customer):
        async def work(self, task):
            began.set()
            while not self.context.is_draining:  # noqa: ASYNC110  # it has no event
                await asyncio.sleep(0.01)
            steps.append("finished")

        async def on_stop(self):
            steps.append("stopped")

    async with app.workers():
        app.add("slow", Slow).submit("work")
        await began.wait()
        app.add("last", Customer)
    assert steps == ["finished", "stopped"]


async def test_a_second_copy_of_a_late_member_stands_by(tmp_path, shared, monkeypatch):
    monkeypatch.setattr(_updater, "_STANDBY_SEC", 0.01)
    old, new = app_in(tmp_path, shared), app_in(tmp_path, shared)
    async with new.workers(), AsyncExitStack() as first:
        await first.enter_async_context(old.workers())
        for app, option in ((old, "yes"), (new, "no")):
            board = app.pool("board", governance="democratic")
            board.add(app.add("ann", Customer, option))
            assert await votes(board) == {"ann": "yes"}
        await first.aclose()
        assert await votes(board) == {"ann": "no"}


async def test_a_process_without_workers_says_so_once_unless_it_imports_a_module(tmp_path, shared, caplog, monkeypatch):
    app = app_in(tmp_path, shared)
    (tmp_path / "late_import.py").write_text("import builtins\nbuiltins.late_app.add('imported', 'llm')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("builtins.late_app", app, raising=False)
    async with app:
        app.pool("board").add(app.add("ann", Customer))
        __import__("late_import")
    (text,) = logged(caplog)
    assert text.startswith("ann was added or changed in a process without workers")
    assert "async with app.workers():" in text


async def test_a_host_that_runs_only_some_agents_says_so(tmp_path, caplog):
    (tmp_path / "converge.toml").write_text('[run]\nonly = ["ann"]\n')
    app = app_in(tmp_path, "memory")
    board = app.pool("board", governance="democratic")
    board.add(app.add("ann", Customer))
    async with app:
        board.add(app.add("bob", Customer))
        assert await votes(board) == {"ann": "yes"}
    assert "bob does not start here, because converge.toml selects the agents" in caplog.text


SHOP = """
from converge.app import App, Member

app = App()
board = app.pool("board", governance="democratic")

class Customer(Member):
    def vote(self, question, options):
        return "yes"

@app.task
def in_a_process() -> None:
    app.add("lost", Customer)

def plain() -> int:
    return 1

@app.task
async def sign_up() -> list:
    await in_a_process.submit()
    board.add(app.add("ann", Customer))
    return [(await board.ballot("?", ["yes"])).votes, await app.task(plain).submit()]
"""


@pytest.mark.skipif(sys.platform == "win32", reason="it has no processes for functions")
@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_converge_run_starts_what_a_task_adds(tmp_path, processes):
    (tmp_path / "shop.py").write_text(SHOP)
    with SQLiteStore(tmp_path / "s.db") as store:
        app = app_in(tmp_path, store)
        exec("@app.task\nasync def sign_up() -> list: ...", {"app": app})
        handle = app.agents["sign_up"].submit()
        options = ["--store", "sqlite:s.db", "--processes", str(processes)]
        command = [sys.executable, "-m", "converge.cli", "run", "shop.py", *options]
        with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as run:
            try:
                result = handle.result(40)
            finally:
                run.terminate()
                log = run.communicate()[1]
    assert result == [{"ann": "yes"}, 1], log
    assert log.count("lost was added or changed in a process without workers") == 1, log
