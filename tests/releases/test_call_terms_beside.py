"""0.6 and the previous release replay and erase the digests, durations and defaults that backtests compare."""

import json

import pytest

from tests.releases.recorded import RELEASE_0_6
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_0_6_and_the_previous_release, effects_in, output_of, stored

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("kind", ["sqlite", "postgres"])]

PROGRAM = """
from converge.app import receive

MOST_EUROS, PATIENCE = 20, 600

def policy():
    do("terms", "policy")
    return f"Refund {MOST_EUROS}."

@tool(approval=True)
async def give_back(euros: int, notify: bool = True) -> str:
    do("terms", "give_back")
    return "paid"

def refunder_model(messages):
    if messages[-1].role == "user":
        return Reply("", (ToolCall("1", "give_back", {"euros": 20}),), finish="tool_calls")
    return "Done."

refunder = app.add("refunder", LLMAgent, ScriptedProvider(refunder_model), [policy], tools=[give_back])

@app.step
async def hold(name: str, days: int = 3) -> None:
    do("terms", "hold")

@app.workflow
async def booking(name: str) -> None:
    await hold(name)
    await receive("confirm", timeout=PATIENCE)
"""
HANDLES = """
from jobs import *
from converge.coordination.approvals import Approvals
import time

name = sys.argv[1]
approvals = Approvals(app.tasks.store)
turn = refunder.options(key=f"turn {name}", user="ann").submit(name)
flow = booking.options(key=f"flow {name}", user="ann").submit(name)
"""
BEGIN = f"""{HANDLES}
def count_waits():
    pages = [app.tasks.store.get(key) for key in app.tasks.store.list("journal:")]
    return str(pages).count("'name': 'confirm'")

deadline = time.monotonic() + 30
while not (approvals.waiting() and count_waits() == int(sys.argv[2])):
    assert time.monotonic() < deadline, count_waits()
    time.sleep(0.1)
"""
FINISH = f"""{HANDLES}
async def confirm():
    await flow.send("confirm", True)

approvals.approve(approvals.waiting()[0].id, by="carol")
asyncio.run(confirm())
turn.result(60), flow.result(60)
"""


def backtest(new):
    ended = new.converge("backtest", "jobs.py", "--json")
    verdicts = [json.loads(line) for line in ended.stdout.splitlines() if line.startswith("{")]
    return {verdict["title"]: verdict["verdict"] for verdict in verdicts}, ended.stdout + (ended.stderr or "")


@beside_0_6_and_the_previous_release
def test_each_release_finishes_the_others_tasks_and_a_backtest_compares_them(release, old, new, address, tmp_path):
    for side in (old, new):
        side.add_to_program(PROGRAM)
    for count, (name, first, second) in enumerate([("new", new, old), ("old", old, new)], 1):
        first.start_worker()
        output_of(first.run("-c", BEGIN, name, str(count)))
        first.end_worker()
        second.start_worker()
        output_of(second.run("-c", FINISH, name))
        second.end_worker()
    effects = sorted(effect for effect, _ in effects_in(tmp_path / "terms.effects"))
    assert effects == sorted(["give_back", "hold", "policy"] * 2)
    journals = str(stored(address, "journal:"))
    assert all(f"'{field}'" in journals for field in ("code", "seconds", "default_digests"))

    verdicts, _ = backtest(new)
    assert [*verdicts.values()] == ["same"] * 4

    new.add_to_program("MOST_EUROS, PATIENCE = 90, 6")
    verdicts, report = backtest(new)
    begun_by_new = {"new": "skipped", "booking(name='new')": "calls"}
    if release == RELEASE_0_6:
        assert verdicts == begun_by_new | {"old": "same", "booking(name='old')": "same"}
        terms = "the code of instructions, the defaults of give_back, the defaults of hold, the duration of confirm"
        assert f"{terms} (recorded by a worker of 0.6)" in report
    else:
        assert verdicts == begun_by_new | {"old": "skipped", "booking(name='old')": "calls"}
        assert "a worker of 0.6" not in report

    assert output_of(old.converge("store", "check")).startswith("sound")
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert stored(address, "journal:") == {}
