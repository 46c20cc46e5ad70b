"""No effect escapes a backtest, whichever way a body takes, and set-up skips nothing."""

import json
import os
import shutil
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("escaping_program.py")
LATE = """
from converge.app import App, tool

app = App("sqlite:shop.db")


@tool
def cancel() -> None:
    with open("effects.txt", "a") as effects:
        effects.write("cancel\\n")
"""


def line_of(name):
    lines = PROGRAM.read_text().splitlines()
    return f"at shop.py:{next(number for number, line in enumerate(lines, 1) if line.endswith(f'# line of {name}'))};"


def take_lines(file):
    lines = file.read_text().splitlines() if file.exists() else []
    file.unlink(missing_ok=True)
    return sorted(lines)


class Shop:
    """A recorded program. After `backtest`, its attributes say what that has done."""

    def __init__(self, folder, server):
        self.folder = folder
        self.server = server
        self.variables = os.environ | {"PORT": str(server.getsockname()[1]), "CONVERGE_STORE": "sqlite:shop.db"}
        shutil.copy(PROGRAM, folder / "shop.py")
        (folder / "late.py").write_text(LATE)
        subprocess.run([sys.executable, "shop.py"], cwd=folder, env=self.variables, check=True, capture_output=True)
        self.stored = self.dump()
        self.take_traces()

    def dump(self):
        with (
            closing(sqlite3.connect(self.folder / "shop.db")) as store,
            closing(sqlite3.connect(self.folder / "orders.db")) as orders,
        ):
            return [*store.execute("SELECT key, value FROM kv"), *orders.iterdump()]

    def take_traces(self):
        self.effects = take_lines(self.folder / "effects.txt")
        self.logged = take_lines(self.folder / "shop.log")
        self.connections = 0
        with suppress(BlockingIOError):
            while True:
                self.server.accept()[0].close()
                self.connections += 1

    def backtest(self, *arguments, new="new"):
        """Return the notes of the skipped tasks and the other verdicts, by the name of the way or of the workflow."""
        command = [sys.executable, "-m", "converge.cli", "backtest", "shop.py", "--json", "--limit", "99", *arguments]
        variables = self.variables | {"NEW": new}
        self.done = subprocess.run(
            command, cwd=self.folder, env=variables, capture_output=True, text=True, timeout=120, check=False
        )
        self.take_traces()
        assert self.dump() == self.stored
        found = {}
        for verdict in map(json.loads, self.done.stdout.splitlines()):
            name = verdict["title"].removeprefix("way(name='").rstrip("()'")
            found[name] = verdict["notes"][0] if verdict["verdict"] == "skipped" else verdict["verdict"]
        return found


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        yield Shop(tmp_path_factory.mktemp("shop"), server)


@pytest.fixture(scope="module")
def all_ways(shop):
    """One backtest of all tasks: its findings, its effects, its connections, its log file and its standard error."""
    found = shop.backtest()
    assert found, shop.done.stderr
    return found, shop.effects, shop.connections, shop.logged, shop.done.stderr


@pytest.mark.guarantee("A backtest runs a step")
def test_only_a_read_only_tool_acts(all_ways):
    _, effects, connections, _, _ = all_ways
    assert (effects, connections) == (["mail search Hello"], 1)  # what a live function calls runs too


@pytest.mark.parametrize(
    ("way", "function", "live"),
    [
        ("async_tool", "tool", "refund"),
        ("plain_tool_under_an_alias", "tool", "mail"),
        ("tool_in_a_thread", "tool", "mail"),
        ("function_behind_a_tool", "tool", "pay"),
        ("method_behind_a_tool", "tool", "close"),
        ("tool_object", "tool", "printer"),
        ("tool_of_a_late_import", "tool", "cancel"),
        ("task_function", "task function", "resize"),
        ("books", "task function", "book"),
        ("agent_function", "agent function", "clerk"),
        ("function_behind_a_step", "step", "ship"),
    ],
)
def test_a_direct_call_skips_its_task_with_the_line_and_the_remedy(all_ways, way, function, live):
    assert all_ways[0][way] == (
        f"its code calls the {function} {live} directly outside of any step or tool, {line_of(way)} "
        f"move that call into a step, or if it does no harm, add --live {live}"
    )


@pytest.mark.parametrize(
    ("way", "what", "line"),
    [
        ("default_executor", "opens a connection", "connect"),
        ("older_pool_thread", "opens a connection", ""),
        ("pool_of_multiprocessing", "opens a connection", "connect"),
        ("thread_that_is_left_behind", "opens a connection", "connect"),
        ("timer", "opens a connection", "connect"),
        ("queue_of_a_background_thread", "opens a connection", "connect"),
        ("callback", "opens a connection", "connect"),
        ("fresh_context", "opens a connection", ""),
        ("thread_of_anyio", "opens a connection", ""),
        ("caught_error_of_a_library", "opens a connection", ""),
        ("process_pool", "gives work to another process", ""),
        ("spawned_process", "starts a process", ""),
        ("own_task_manager", "writes to a SQLiteStore of its own", ""),
        ("store_that_is_opened_late", "writes to a SQLiteStore of its own", ""),
        ("open_database", "writes to the table orders", ""),
    ],
)
def test_an_effect_skips_its_task_with_the_line_of_the_program(all_ways, way, what, line):
    place = line_of(line or way)
    assert all_ways[0][way] == f"its code {what} outside of any step or tool, {place} move that into one"


def test_neither_a_live_tool_nor_an_import_writes_to_a_store_of_its_own(shop, all_ways):
    problem = "code that really runs writes to a SQLiteStore of its own, "
    assert all_ways[0]["live_tool_with_a_store"].startswith(problem + line_of("count_visit"))
    assert shop.backtest(new="import writes") == {}
    assert problem + line_of("import") in shop.done.stderr


def test_a_step_that_a_thread_awaits_is_not_run(all_ways):
    assert "calls the step ship directly" in all_ways[0]["step_in_a_thread"]


@pytest.mark.parametrize(
    "way", ["read_only_tool", "inline_workflow", "harmless_threads", "reads_databases", "late_apps", "logs", "resizes"]
)
def test_harmless_code_is_tried(all_ways, way):
    assert all_ways[0][way] == "same"


def test_log_records_reach_the_terminal_and_no_handler(all_ways):
    *_, logged, errors = all_ways
    assert logged == []
    assert "shop: the parcel is late" in errors


def test_sentry_gets_no_event_and_hides_no_thread(shop, all_ways):
    pytest.importorskip("sentry_sdk")
    # Its verdict depends on whether its workflow ends within 50 ms. Either way, it must not connect.
    racing = {"callback_and_task_that_are_left_behind": None}
    assert shop.backtest(new="sentry") | racing == all_ways[0] | racing
    assert shop.connections == 1  # that of the read-only tool
    assert shop.effects == ["mail search Hello"]


def test_the_remedy_works_for_the_tool_of_a_late_import(shop):
    found = shop.backtest("--where", "name=tool_of_a_late_import", "--live", "cancel")
    assert (found, {*shop.effects}) == ({"tool_of_a_late_import": "same"}, {"cancel"})


def test_a_function_that_needs_approval_is_never_live(shop, all_ways):
    assert all_ways[0]["tool_that_needs_approval"].endswith("; move that call into a step")
    assert shop.backtest("--live", "wire") == {}
    assert "wire needs approval" in shop.done.stderr


def test_live_functions_run_but_reach_neither_the_store_nor_the_handlers(shop):
    found = shop.backtest("--live", "mail", "--live", "book", "--live", "resize", new="store object")
    ways = ["plain_tool_under_an_alias", "tool_in_a_thread", "task_function", "books", "resizes"]
    assert [found[way] for way in ways] == ["same"] * 5
    assert shop.effects == ["book", "mail ann Hello", "mail bob Hi", "mail search Hello", "resize", "resize"]
    assert (shop.connections, shop.logged) == (1, [])
    assert shop.done.stderr.count("shop: resizing") == 2  # one comes from a task process


def test_set_up_may_connect(shop):
    assert shop.backtest("--name", "resizes", new="set-up connects") == {"resizes": "same"}
    assert shop.connections == 1


def test_a_failed_set_up_is_an_error_and_no_verdict(shop):
    assert shop.backtest(new="set-up fails") == {}
    assert shop.done.returncode == 2
    assert "the on_process_start hook load_secrets failed: KeyError: 'VAULT_URL'" in shop.done.stderr


def test_around_task_connects_only_if_it_is_live_and_never_frees_the_body(shop):
    advice = "if that does no harm, add --live around_task"
    note = shop.backtest("--name", "resizes", new="bills")["resizes"]
    assert (note, shop.connections) == (f"its around_task opens a connection, {line_of('bill')} {advice}", 0)

    assert shop.backtest("--name", "resizes", "--live", "around_task", new="bills") == {"resizes": "same"}
    assert shop.connections == 1

    found = shop.backtest("--where", "name=default_executor", "--live", "around_task", new="bills")
    assert line_of("connect") in found["default_executor"]
    assert shop.connections == 0


ASKING = """
from converge.app import App, is_backtest

app = App("sqlite:shop.db")
at_import = is_backtest()


@app.on_process_start
def note() -> None:
    with open("answers.txt", "a") as answers:
        print(at_import, is_backtest(), file=answers)


@app.workflow
async def order() -> None: ...


if __name__ == "__main__":
    app.run(order.submit())
"""


def test_set_up_can_tell_a_backtest_from_a_real_run(tmp_path):
    (tmp_path / "shop.py").write_text(ASKING)
    subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, check=True)
    assert take_lines(tmp_path / "answers.txt") == ["False False"]
    subprocess.run([sys.executable, "-m", "converge.cli", "backtest", "shop.py"], cwd=tmp_path, check=True)
    assert take_lines(tmp_path / "answers.txt") == ["True True"]
