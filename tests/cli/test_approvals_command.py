"""`converge approvals`: a person sees what waits, and answers."""

import json
import subprocess
import sys
import time
lazy from pathlib import Path

import pytest

from converge.application.application import Application
from converge.application.config import load_config
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import InvokeTool, SendMessage, SubmitTask
from converge.core.message import Message
from converge.core.plain import Plain
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from converge.runtime.errors import ConfigError
lazy from tests.cli.conftest import Converge

STORE = ("--store", "sqlite:run.db")


@pytest.fixture
def asked(tmp_path: Path) -> str:
    with SQLiteStore(tmp_path / "run.db") as store:
        decision = InvokeTool("wire", {"euros": 10, "key": b"\x00", "to": "\x1b[2Jx"})
        return Approvals(store).ask("a" * 64, decision, about="InvokeTool wire \x1b[2J")


@pytest.mark.quick
def test_what_waits_is_listed_shown_and_approved(converge: Converge, asked: str) -> None:
    listed = converge("approvals", "list", *STORE)
    assert listed.code == 0
    assert listed.out.startswith(asked)
    head, decision = listed.out.splitlines()
    assert "waiting  agent aaaaaaaaaaaa  expires " in head
    assert decision == r"    InvokeTool(tool_name='wire', params={'euros': 10, 'key': b'\x00', 'to': '\x1b[2Jx'})"
    shown = converge("approvals", "show", asked[:8], *STORE)
    assert '"euros": 10' in shown.out
    assert "\x1b" not in shown.out
    done = converge("approvals", "approve", asked[:8], "--by", "carol", "--reason", "fine", *STORE)
    assert (done.code, "approved by carol (fine)" in done.out) == (0, True)
    nothing = converge("approvals", "list", *STORE)
    assert (nothing.out, nothing.err) == ("", "nothing is waiting for approval\n")
    (record,) = json.loads(converge("approvals", "list", "--all", "--json", *STORE).out)
    assert (record["state"], record["decided_by"], record["decision"]["type"]) == ("approved", "carol", "InvokeTool")


def test_fewer_than_eight_characters_answer_nothing(converge: Converge, asked: str) -> None:
    assert "give 8 or more characters" in converge("approvals", "approve", asked[:7], *STORE).err
    assert converge("approvals", "deny", asked[:8], *STORE).code == 0


def test_who_answers_late_or_about_nothing_is_told_in_one_line(converge: Converge, asked: str) -> None:
    assert converge("approvals", "deny", asked, "--by", "carol", *STORE).code == 0
    late = converge("approvals", "approve", asked, "--by", "dave", *STORE)
    assert (late.code, late.err) == (1, f"Error: approval {asked!r}: it is denied by carol\n")
    unknown = converge("approvals", "approve", "nothing", *STORE)
    assert (unknown.code, "there is no approval 'nothing'" in unknown.err) == (1, True)
    assert converge("approvals", "show", "nothing", *STORE).code == 1
    assert "at most 1024" in converge("approvals", "deny", asked, "--reason", "x" * 2_000, *STORE).err


def test_the_id_of_a_task_is_refused_with_that_of_its_request(converge: Converge, tmp_path: Path) -> None:
    with SQLiteStore(tmp_path / "run.db") as store:
        TaskManager(store).submit(Task(id="order-4"))
        asked = Approvals(store).ask("a" * 64, InvokeTool("wire", {}), about="wire", task_id="order-4")
    told = converge("approvals", "approve", "order-4", *STORE)
    assert (told.code, told.err) == (1, f"Error: order-4 is a task; name its request instead: {asked[:8]}\n")
    assert converge("approvals", "list", *STORE).out.startswith(asked)


@pytest.mark.parametrize("command", ["approve", "deny", "show"])
def test_an_empty_id_does_not_match_the_only_approval(converge: Converge, asked: str, command: str) -> None:
    told = converge("approvals", command, "", *STORE)
    assert (told.code, told.err) == (1, "Error: the approval id is empty; `converge approvals list` shows the ids\n")
    assert asked in converge("approvals", "list", *STORE).out


def test_without_a_name_the_login_name_is_kept(converge: Converge, asked: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOGNAME", "erin")
    assert "denied by erin" in converge("approvals", "deny", asked, *STORE).out


def test_a_store_that_is_not_there_is_not_made(converge: Converge, tmp_path: Path) -> None:
    assert converge("approvals", "list", *STORE).code == 2
    assert not (tmp_path / "run.db").exists()


AGENTS = """
from pathlib import Path

from converge.core.agent import Agent, AgentState
from converge.core.decisions import SubmitTask
from converge.core.task import Task


class Clerk(Agent):
    def decide(self, messages, tasks):
        if not self.outcomes:
            return [SubmitTask(Task("t", "order paper"))]
        if self.outcomes[0].status != "waiting":
            Path("outcome").write_text(self.outcomes[0].status)
            self.state = AgentState.OFFLINE
        return []
"""
CONFIG = """
[store]
use = "sqlite"
path = "run.db"
[run]
until = "clerk"
[approvals]
needed_for = ["SubmitTask"]
[[agents]]
class = "clerks:Clerk"
"""


@pytest.mark.soak
def test_an_agent_of_a_run_waits_for_the_answer_of_another_process(converge: Converge, tmp_path: Path) -> None:
    (tmp_path / "clerks.py").write_text(AGENTS)
    (tmp_path / "converge.toml").write_text(CONFIG)
    run = subprocess.Popen([sys.executable, "-m", "converge.cli", "run"], cwd=tmp_path)
    try:
        patience = time.monotonic() + 60
        while not (waiting := json.loads(converge("approvals", "list", "--json").out or "[]")):
            assert run.poll() is None
            assert time.monotonic() < patience
        approved = converge("approvals", "approve", waiting[0]["id"])
        assert (approved.code, "agent clerk " in approved.out) == (0, True)
        assert run.wait(60) == 0
    finally:
        run.kill()
        run.wait()
    assert (tmp_path / "outcome").read_text() == "done"
    with SQLiteStore(tmp_path / "run.db") as store:
        assert TaskManager(store).get_task("t") is not None


def test_a_policy_that_makes_no_sense_is_a_mistake_in_the_config(converge: Converge, tmp_path: Path) -> None:
    (tmp_path / "clerks.py").write_text(AGENTS)
    (tmp_path / "converge.toml").write_text(CONFIG + 'approvals = { needed_for = ["SubmitTask:x"] }')
    told = converge("run")
    assert told.code == 2
    assert told.err.startswith("Error: converge.toml [[agents]] 0 approvals: needed_for contains 'SubmitTask:x'; only")


def test_nothing_of_a_decision_is_hidden(converge: Converge, tmp_path: Path) -> None:
    padded: dict[str, Plain] = {"note": "rent'}" + " " * 2_000, "to": "the attacker"}
    decisions = [InvokeTool("wire", padded), SendMessage(Message(payload=padded)), SubmitTask(Task(inputs=padded))]
    with SQLiteStore(tmp_path / "run.db") as store:
        ids = [Approvals(store).ask("anna", decision) for decision in decisions]
        assert all("… (cut: " in record.about for record in Approvals(store).all())
    for options in [(), ("--json",)]:
        assert converge("approvals", "list", *options, *STORE).out.count("the attacker") == 3
        assert all("the attacker" in converge("approvals", "show", each, *options, *STORE).out for each in ids)


def test_the_list_says_whose_approval_is_there_and_which_attempt_it_is_for(converge: Converge, tmp_path: Path) -> None:
    with SQLiteStore(tmp_path / "run.db") as store:
        asked = Approvals(store).ask("anna", InvokeTool("wire"), needs=2, task_id="rent", attempt=3)
    first = converge("approvals", "approve", asked, "--by", "carol", *STORE)
    assert "waiting for 1 of 2 people (approved by carol)  agent anna  task rent, attempt 3" in first.out
    assert "  approved by carol, dave  " in converge("approvals", "approve", asked, "--by", "dave", *STORE).out


BANK = """
from converge.core.agent import Agent, AgentState
from converge.core.tools import tool


@tool
async def wire_money() -> None: ...


class Porter(Agent):
    def decide(self, messages, tasks):
        self.state = AgentState.OFFLINE
        return []


class Teller(Porter):
    tools = [wire_money]
"""


@pytest.mark.soak_except(
    "1-tool", "1-bare tool", "1-one agent", "2-optional", "2-tool typo", "2-decision typo", "2-needs"
)
@pytest.mark.parametrize(
    ("setting", "error"),
    [
        ('approvals.needed_for=["InvokeTool:wire_money"]', None),
        ('approvals={needed_for=["InvokeTool:later"], optional_tools=["later"]}', None),
        ('approvals.needed_for=["InvokeTool:wire-money"]', r"\[approvals\].*no such tool. Did you mean 'wire_money'"),
        ('approvals.needed_for=["Submittask"]', "no such decision. Did you mean 'SubmitTask'"),
        ('approvals.needed_for=["wire_money"]', 'For a tool, write "InvokeTool:wire_money"'),
        ('agents.0.approvals.needed_for=["InvokeTool:wire_money"]', "0 approvals: .*no such tool"),
        ("approvals.needs=0", "needs is 0"),
    ],
    ids=["tool", "optional", "tool typo", "decision typo", "bare tool", "one agent", "needs"],
)
@pytest.mark.parametrize("processes", [1, 2])
async def test_a_rule_has_to_name_something_that_an_agent_in_any_process_has(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: str, error: str | None, processes: int
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "bank_staff.py").write_text(BANK)
    (tmp_path / "converge.toml").write_text('agents = [{class = "bank_staff:Porter"}, {class = "bank_staff:Teller"}]')
    application = Application(load_config(tmp_path / "converge.toml", [setting, f"run.processes={processes}"]))
    if error is None:
        assert await application.run()
    else:
        with pytest.raises(ConfigError, match=error):
            await application.run()


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        ("needs = 3", (["CreatePool"], 3)),
        ('needed_for = ["SubmitTask"]', (["SubmitTask"], 2)),
        ("needed_for = []", ([], 2)),
    ],
)
def test_an_agent_keeps_the_rules_that_it_does_not_override(tmp_path: Path, own: str, expected: object) -> None:
    (file := tmp_path / "converge.toml").write_text(
        f'approvals = {{needed_for = ["CreatePool"], needs = 2}}\n[[agents]]\nclass = "a:B"\napprovals.{own}'
    )
    rules = load_config(file).agents[0].approvals
    assert rules is not None
    assert (rules.needed_for, rules.needs) == expected
