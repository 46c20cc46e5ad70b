"""`converge backtest` as a user runs it: its options, its report, and what it leaves alone."""

import json
import os
import signal
import subprocess
import sys

import pytest
lazy import psycopg
lazy from local_postgres import LocalPostgres

IS_WINDOWS = sys.platform == "win32"

PROGRAM = '''
import asyncio, os, subprocess, sys
from converge.app import App, Worker, current_call, receive, restart, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

NEW = os.environ.get("NEW", "")
app = App(os.environ.get("STORE", "sqlite:shop.db"))


def note(text):
    with open("effects.txt", "a") as effects:
        effects.write(text + "\\n")


@tool
async def refund(euros: int, token: str) -> str:
    """Pay back."""
    note(f"refund {euros}")
    await book.options(detached=True).submit(euros)
    return "paid"


@tool(read_only=True)
async def search(query: str) -> str:
    """Search."""
    note(f"search {query} {current_call()._call_id}")
    return "found"


def reply(messages):
    question = [message.content for message in messages if message.role == "user"][-1]
    if messages[-1].role == "tool":
        return "Done."
    if "broken" in question:
        return Reply("", (ToolCall("1", "refund", {"euros": 30 if NEW else 20}),))
    if "policy" in question:
        return Reply("", (ToolCall("1", "search", {"query": f"policy{NEW}"}),))
    return "Thank you for asking. " * 20 + ("We open at ten.\\x1b[2J" if NEW else "We open at nine.")


class Model(ScriptedProvider):
    async def complete(self, messages, **options):
        if NEW == "slow" and "Sunday" in messages[-1].content:
            await asyncio.sleep(100)
        return await super().complete(messages, **options)


def check(answer):
    note("check")


desk = app.add("desk", LLMAgent, Model(reply), "Help." + NEW, tools=[refund, search], hidden=["token"])
checked = app.add("checked", LLMAgent, ScriptedProvider(lambda _: "Hi" + NEW), "Greet." + NEW, check_answer=check)
judge = app.add("judge", LLMAgent, ScriptedProvider(lambda _: "The hour is wrong."))


@app.step
async def give_back(euros: int) -> None:
    note("give_back")


@app.step(compensate=give_back)
async def charge(euros: int) -> None:
    note("charge")


@app.task
def double(number: int) -> int:
    note("double")
    return number * (3 if NEW else 2)


@app.workflow(on_restart="commit")
async def order(kind: str, round: int = 0) -> int:
    await charge(5)
    if kind == "fails" and NEW:
        raise TypeError("a new bug")
    if kind == "process":
        subprocess.run([sys.executable, "-c", "open('effects.txt', 'a').write('process')"], check=True)
    if kind == "restarts" and not round:
        await restart(kind, 1)
    if kind == "waits":
        await receive("never")
    return await double.submit(4) if kind == "doubles" else 0


@app.workflow
async def book(euros: int) -> None:
    await charge(euros + len(NEW))


class Clerk(Worker):
    async def work(self, task):
        note("clerk")
        return "Done."


clerk = app.add("clerk", Clerk)


async def ask_judge(question, before, after):
    return await judge.ask(f"{before} or {after}?")


def accept(question, before, after):
    return None


def say_yes(question, before, after):
    return True


async def main():
    may = {"refund": {"euros": {"max": 25}}, "search": {}}
    for text in ("It is broken.", "Your policy?", "Open on Sunday?"):
        await desk.options(user="ann", key=text, may=may).ask(text, token="s3cr3t-token")
    await checked.ask("Hello")
    await order.submit_many(["fails", "process", "restarts", "doubles"])
    await clerk.ask("Go.")
    (await order.submit("waits").stored()).cancel()
    await asyncio.sleep(0.5)


if __name__ == "__main__":
    app.run(main())
'''


class Shop:
    def __init__(self, folder, **variables):
        self.folder = folder
        self.variables = os.environ | variables
        (folder / "shop.py").write_text(PROGRAM)
        subprocess.run([sys.executable, "shop.py"], cwd=folder, env=self.variables, check=True, capture_output=True)
        self.real_effects = self.take_effects()

    def start(self, *arguments, new=""):
        command = [sys.executable, "-m", "converge.cli", "backtest", "shop.py", *arguments]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "encoding": "utf-8"}
        return subprocess.Popen(command, cwd=self.folder, env=self.variables | {"NEW": new}, **pipes)

    def run(self, *arguments, new=""):
        process = self.start(*arguments, new=new)
        self.out, self.errors = process.communicate(timeout=120)
        return process.returncode

    def verdicts(self, *arguments, new=""):
        self.code = self.run("--json", *arguments, new=new)
        return {verdict["title"]: verdict for verdict in map(json.loads, self.out.splitlines())}

    def take_effects(self):
        file = self.folder / "effects.txt"
        effects = file.read_text().splitlines() if file.exists() else []
        file.unlink(missing_ok=True)
        return effects


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    return Shop(tmp_path_factory.mktemp("shop"))


@pytest.fixture
def shop(recorded):
    recorded.take_effects()
    return recorded


def test_an_unchanged_program_runs_nothing_and_says_what_it_has_left_out(shop):
    assert shop.run() == 2
    assert "skipped: it has restarted" in shop.out
    assert "skipped: its code starts a process outside of any step or tool" in shop.out
    assert shop.out.splitlines()[-4:] == [
        "9 tasks: 7 the same, 2 skipped.",
        "Models: 0 requests for $0.00; 6 unchanged ones were not sent.",
        "Not run, so changes in them are not tested: charge, check_answer, double, refund, search.",
        "Not tried: the tasks of clerk. With --name, the report says why.",
    ]
    assert shop.take_effects() == []


@pytest.mark.quick
def test_the_report_marks_changed_words_ends_with_the_worst_and_shows_no_secret(shop):
    assert shop.run("--name", "desk", new="x") == 1
    lines = shop.out.splitlines()
    old, carets, new = lines[4:7]
    assert lines[1] == "  would also look up search(query='policyx')"
    assert " … " in old
    assert old[carets.index("^") :].startswith("nine.")
    assert "We open at ten" in new
    assert lines[9] == "  would call refund(euros=30) in place of refund(euros=20); its grant may refuse that"
    assert lines[10] == "3 tasks: 1 the same, 1 in other words (not judged), 1 with other calls."
    assert "s3cr3t" not in shop.out + shop.errors
    assert "\x1b" not in shop.out

    (lookup,) = shop.take_effects()
    assert lookup.startswith("search policyx")
    assert not any(lookup.split()[-1] in effect for effect in shop.real_effects)


def test_the_end_of_the_budget_names_its_option(shop):
    verdicts = shop.verdicts("--name", "desk", "--budget", '{"requests": 1}', new="x")
    notes = [verdict["notes"][-1] for verdict in verdicts.values() if verdict["verdict"] == "skipped"]
    assert notes
    assert all(note.endswith("; raise --budget") for note in notes)


def test_a_workflow_that_a_tool_has_started_is_tried_by_itself(shop):
    assert shop.verdicts(new="x")["book(euros=20)"]["verdict"] == "calls"


def test_a_new_failure_names_the_compensation_and_runs_none(shop):
    failing = shop.verdicts("--name", "order", "--where", "kind=fails", new="x")["order(kind='fails')"]
    assert (failing["verdict"], failing["notes"]) == ("calls", ["would run the compensation give_back"])
    assert (failing["before"], failing["after"]) == ({"result": 0}, {"error": "TypeError: a new bug"})
    assert shop.take_effects() == []


def test_only_what_live_names_runs(shop):
    verdicts = shop.verdicts("--live", "double", "--live", "check_answer", "--live", "search", new="x")
    doubled = verdicts["order(kind='doubles')"]
    assert (doubled["verdict"], doubled["after"]) == ("answer", {"result": 12})
    assert verdicts["Hello"]["verdict"] == "words"
    assert sorted(effect.split()[0] for effect in shop.take_effects()) == ["check", "double", "search"]


def test_a_new_answer_under_a_check_is_skipped_with_the_remedy(shop):
    (note,) = shop.verdicts("--name", "checked", new="x")["Hello"]["notes"]
    assert note.endswith("add --live check_answer")
    assert (shop.code, shop.take_effects()) == (2, [])


def test_a_worker_that_is_no_workflow_is_skipped_with_the_reason(shop):
    assert "is no workflow" in shop.verdicts("--name", "clerk")["Go."]["notes"][0]
    assert (shop.code, shop.take_effects()) == (2, [])


@pytest.mark.parametrize(
    ("evaluator", "budget", "kind", "note"),
    [
        ("accept", 9, "accepted", ""),
        ("ask_judge", 9, "answer", "The hour is wrong."),
        ("ask_judge", 1, "skipped", "budget"),
        ("say_yes", 9, "skipped", "return None to accept"),
    ],
)
def test_an_evaluator_judges_a_changed_answer_within_the_budget(shop, evaluator, budget, kind, note):
    options = "--evaluator", f"shop:{evaluator}", "--budget", json.dumps({"requests": budget})
    verdict = shop.verdicts("--name", "desk", "--limit", "1", *options, new="x")["Open on Sunday?"]
    assert verdict["verdict"] == kind
    assert note in "".join(verdict["notes"])


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("--live serch", "no tool, step or check is named 'serch'. Did you mean 'search'?"),
        ("--live charge", "charge has a compensation"),
        ("--live give_back", "give_back has a compensation, or is one"),
        ("--live desk", "desk runs anyway"),
        ("--budget 5", "a budget limits requests, tokens or money"),
        ("--evaluator shop:note", "must be a function of (question, before, after)"),
        ("nothing", "no task has this id"),
        ("nothing --name desk", "not both"),
    ],
)
def test_a_wrong_option_is_refused_before_anything_runs(shop, arguments, error):
    assert shop.run(*arguments.split(), new="x") == 2
    assert error in shop.errors
    assert (shop.out, shop.take_effects()) == ("", [])


@pytest.mark.skipif(IS_WINDOWS, reason="it sends SIGINT")
def test_ctrl_c_prints_the_totals_so_far(shop):
    with shop.start("--name", "desk", "--json", new="slow") as process:
        try:
            assert process.stdout.readline()
            assert process.stdout.readline()
            process.send_signal(signal.SIGINT)
            _, errors = process.communicate(timeout=30)
        finally:
            process.kill()
    assert process.returncode == 130, errors
    assert "Stopped after 2 tasks of 3: 1 the same, 1 with other calls." in errors


@pytest.mark.skipif(IS_WINDOWS, reason="it starts PostgreSQL")
def test_a_role_that_can_only_read_is_enough(tmp_path):
    with LocalPostgres() as server:
        shop = Shop(tmp_path, STORE=server.url)
        with psycopg.connect(server.url, autocommit=True) as connection:
            connection.execute("CREATE ROLE reader LOGIN PASSWORD 'reader' IN ROLE pg_read_all_data")
        address = psycopg.conninfo.conninfo_to_dict(server.url)
        as_reader = f"postgresql://reader:reader@/{address['dbname']}?host={address['host']}&port={address['port']}"
        verdicts = shop.verdicts("--name", "desk", "--store", as_reader, new="x")
    assert sorted(verdict["verdict"] for verdict in verdicts.values()) == ["calls", "same", "words"], shop.errors
