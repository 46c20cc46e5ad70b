"""A backtest tries what the previous release has recorded or finished, and skips what 0.5 has.

0.6 ignores the snapshots of histories. Both it and the previous release erase them.
"""

import json
from pathlib import Path

import pytest

from tests.releases.desk import CHAT, DESK, chat_under, verdicts_by_title
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_0_5,
    beside_0_6_and_the_previous_release,
    beside_the_previous_release,
    output_of,
    stored,
)

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("kind", ["sqlite"])]

ASK = 'from jobs import *\ndesk.submit("{}").result(60)'
WAIT_FOR_APPROVAL = """
from jobs import *
from converge.coordination.approvals import Approvals
import time

desk.options(key="both").submit("Cancel it.")
while not Approvals(app.tasks.store).waiting():
    time.sleep(0.1)
"""
APPROVE = """
from jobs import *
from converge.coordination.approvals import Approvals

approvals = Approvals(app.tasks.store)
approvals.approve(approvals.waiting()[0].id, by="carol")
desk.options(key="both").submit("Cancel it.").result(60)
"""
SHORT_MEMORY = DESK.replace("tools=[cancel_order]", 'tools=[cancel_order], memory={"messages": 4}')
IN_CHAT = 'user="ann", session="s", key="both"'
EXPIRE = """
from jobs import *
from converge.coordination.retention import Retention, Sweeper

store = app.tasks.store
store.delete("retention:turn")  # or an earlier process has the turn to delete for another minute
sweeper = Sweeper(store, Retention(completed_tasks_sec=0, approvals_sec=0))
while sweeper.step():
    pass
Sweeper(store, Retention()).save()
"""


def record_and_backtest(old, new):
    """Let each release do one task, and both together a third. Return the verdicts of the present release."""
    for side in (old, new):
        side.add_to_program(DESK)
    new.start_worker()
    output_of(new.run("-c", ASK.format("New?")))
    output_of(new.run("-c", WAIT_FOR_APPROVAL))
    new.end_worker()

    old.start_worker()
    output_of(old.run("-c", APPROVE))
    output_of(old.run("-c", ASK.format("Old?")))
    old.end_worker()
    output_of(old.converge("store", "check"))

    printed = new.converge("backtest", "jobs.py", "--name", "desk", "--json").stdout
    verdicts = [json.loads(line) for line in printed.splitlines() if line.startswith("{")]
    assert verdicts, printed
    return verdicts


@beside_the_previous_release
def test_a_backtest_tries_what_either_release_has_recorded(old, new):
    verdicts = record_and_backtest(old, new)
    kinds = {verdict["title"]: verdict["verdict"] for verdict in verdicts}
    assert kinds == {"New?": "same", "Cancel it.": "same", "Old?": "same"}, verdicts


@beside_0_5
def test_a_backtest_skips_what_0_5_has_recorded_or_finished(old, new):
    verdicts = record_and_backtest(old, new)
    kinds = {verdict["title"]: verdict["verdict"] for verdict in verdicts}
    assert kinds == {"New?": "same", "Cancel it.": "skipped", "Old?": "skipped"}, verdicts
    assert sum("a worker of 0.5" in "".join(verdict["notes"]) for verdict in verdicts) == 2


def snapshots_in(address):
    return {key: value for key, value in stored(address, "memo:").items() if key.endswith("+history")}


@beside_0_6_and_the_previous_release
def test_an_earlier_release_goes_on_with_a_chat_that_has_snapshots_and_erases_them(old, new, address):
    for side in (old, new):
        side.add_to_program(SHORT_MEMORY)
    chat_under(old, "I am Lovelace.", "Yes, Lovelace.")
    output_of(old.run("-c", EXPIRE))
    assert "Lovelace" not in str(stored(address, "task:"))

    # The first turn after the upgrade takes a snapshot, and the earlier release ends that turn.
    new.start_worker()
    output_of(new.run("-c", WAIT_FOR_APPROVAL.replace('key="both"', IN_CHAT)))
    new.end_worker()
    assert "Lovelace" in str(snapshots_in(address))
    old.start_worker()
    output_of(old.run("-c", APPROVE.replace('key="both"', IN_CHAT)))
    output_of(old.run("-c", CHAT, "Old 1.", "Old 2."))
    old.end_worker()
    chat_under(new, "New 1.", "New 2.")
    chat_under(old, "Old 3.", "Old 4.", "Lovelace again.")
    output_of(old.converge("store", "check"))
    titles = ["Cancel it.", "Old 1.", "Old 2.", "New 1.", "New 2.", "Old 3.", "Old 4.", "Lovelace again."]
    assert verdicts_by_title(new) == dict.fromkeys(titles, "same")

    output_of(old.run("-c", EXPIRE))
    assert stored(address, "memo:") == {}
    assert "I am Lovelace" not in str(stored(address, ""))

    chat_under(new, "Back.")
    assert "Lovelace again" in str(snapshots_in(address))
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert stored(address, "memo:") == {}
    output_of(old.converge("store", "check"))
    output_of(old.converge("store", "compact"))
    database = Path(address.removeprefix("sqlite:"))
    assert not any(b"Lovelace" in file.read_bytes() for file in database.parent.glob(f"{database.name}*"))
