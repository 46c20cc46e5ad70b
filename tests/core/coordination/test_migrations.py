"""Records of earlier releases are migrated whole, whatever interrupts it; those of later ones are not harmed."""

import errno
import logging
import signal
import subprocess
import sys
import time
from itertools import count

import pytest
from click.testing import CliRunner

from converge.cli.main import cli
from converge.coordination.approvals import Approvals
from converge.coordination.ballots import BallotBox, PoolBallots
from converge.coordination.bidding import AuctionType, BiddingProtocol
from converge.coordination.contract_net import ContractNet
from converge.coordination.delegation import DelegationProtocol
from converge.coordination.negotiation import NegotiationProtocol
from converge.coordination.pool_manager import PoolManager
from converge.coordination.retention import Retention, Sweeper
from converge.coordination.task_manager import TaskManager
from converge.core._migrations.kinds import FORMAT
from converge.core._migrations.records import CLIENT_MIGRATIONS
from converge.core._store.format import FORMAT_KEY, format_of, migrate
from converge.core.decisions import JoinPool
from converge.core.errors import StoreError
from converge.core.message import Message
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import repair_records, unreadable_records
from converge.plugins import default_manager
from converge.policy.trust import TrustModel
from converge.runtime.dead_letters import DeadLetterQueue
from tests.core.coordination.conftest import ManualClock
from tests.core.coordination.test_retention import DAY, finish, stored_tasks, sweep

THEN = 1_700_000_000.0
BALLOT = {
    "pool_id": "p",
    "question": None,
    "options": ["yes", "no"],
    "electorate": ["ann", "bob"],
    "governance": {"use": "democratic"},
    "extra_options": {},
    "rules": {},
    "opening": "x",
    "opened_by": None,
    "opened_at": THEN,
    "deadline": 1e11,
}
CALL = {"id": "1", "name": "pay", "arguments": {"n": 7}, "raw": '{"n": 7}'}
EXCHANGE = {"said": [{"content": "pay 7", "tool_calls": []}], "reply": {"content": "", "tool_calls": [CALL]}}
OLD = {
    "ballot:open": {**BALLOT, "id": "open", "votes": None, "outcome": None, "closed_at": None},
    "ballot-votes:open:x:0": {"votes": {"ann": "yes"}, "sealed": False},
    "ballot:closed": {
        **BALLOT,
        "id": "closed",
        "votes": {"ann": "no"},
        "outcome": {"option": "no", "failure": None},
        "closed_at": THEN,
    },
    "vote:lunch": {"ann": "soup"},
    f"parked:ann:{'0' * 32}": {"frame": Message().to_bytes(), "error": "boom", "failures": 5, "parked_at": THEN},
    "conversation:ann": {"conversation": {"format": 1, "exchanges": [EXCHANGE]}, "spent": {"since": THEN}},
    "task:paid": {
        "id": "paid",
        "evaluator": "default",
        "submitted_at": THEN,
        "state": "completed",
        "history": [[THEN, "completed", "ann", 1, None]],
    },
}


def old(store=None):
    store = MemoryStore() if store is None else store
    store.put_many(OLD)
    return store


def contents(store):
    return {key: store.get(key) for key in store.list() if key != FORMAT_KEY}


def migrated():
    migrate(store := old())
    return contents(store)


class Interrupted(MemoryStore):
    """Calls `interruption` before its call number `left`."""

    left, interruption = -1, None

    def __getattribute__(self, name):
        if name.startswith(("put", "get", "delete", "compare", "list")):
            self.left -= 1
            if self.left == 0:
                self.interruption()
        return super().__getattribute__(name)


def test_whichever_part_reads_first_finds_its_records():
    assert [ballot.votes for ballot in PoolBallots(PoolManager(old())).list_open()] == [{"ann": "yes"}]
    assert PoolBallots(PoolManager(old())).result("closed").option == "no"
    assert BallotBox(old()).votes("lunch") == {"ann": "soup"}
    assert [letter.since for letter in DeadLetterQueue("ann", old()).stored().values()] == [THEN]
    assert [task.id for task in TaskManager(old()).list_tasks(TaskState.COMPLETED)] == ["paid"]
    assert migrated()["conversation:ann"] == {"memory": [["pay 7", 'pay({"n": 7})']], "spent": {"since": THEN}}


def test_a_full_disk_at_any_step_loses_nothing():
    def fail():
        raise OSError(errno.ENOSPC, "No space left on device")

    for step in count(1):
        store = old(Interrupted())
        store.left, store.interruption = step, fail
        try:
            migrate(store)
        except OSError:
            assert format_of(store) < CLIENT_MIGRATIONS
            assert [*unreadable_records(store)] == []
            migrate(store)
            assert contents(store) == migrated()
        else:
            break
    assert step > 20


def test_a_second_process_may_migrate_and_vote_at_any_step_of_the_first():
    def overtake():
        BallotBox(store).cast("open", "bob", "no")
        BallotBox(store).cast("lunch", "bob", "salad")

    store = old()
    overtake()
    expected = contents(store)
    for step in count(1):
        store = old(Interrupted())
        store.left, store.interruption = step, overtake
        migrate(store)
        if store.left > 0:
            break
        assert contents(store) == expected
    assert step > 20


KILLED = """
import importlib, os, sys
from converge.core._store.format import migrate

class Killed(getattr(importlib.import_module(sys.argv[1]), sys.argv[2])):
    def delete(self, key):
        os.kill(os.getpid(), 9)

migrate(Killed(sys.argv[3]))
"""


@pytest.mark.parametrize("name", ["sqlite", "file"])
def test_the_next_process_finishes_after_a_kill(name, tmp_path):
    kind = default_manager().find("store", name)
    with old(kind(tmp_path / "s")) as store:
        command = [sys.executable, "-c", KILLED, kind.__module__, kind.__name__, tmp_path / "s"]
        assert subprocess.run(command, check=False).returncode == -signal.SIGKILL
        assert contents(store) not in (OLD, migrated())
        migrate(store)
        assert contents(store) == migrated()


@pytest.mark.parametrize("key", OLD)
@pytest.mark.parametrize("garbage", [7, "text", [], {"opening": None, "conversation": None}])
def test_an_unreadable_record_is_kept_and_reported(key, garbage):
    store = old()
    store.put(key, garbage)
    assert key in [error.key for error in unreadable_records(store)]
    migrate(store)
    assert store.get(key) == garbage
    assert key in [error.key for error in repair_records(store)]
    assert [store.get(each) for each in store.list(f"unreadable:{key}:")] == [garbage]
    assert [*unreadable_records(store)] == []


def test_votes_of_both_releases_are_merged_and_a_conflict_is_reported():
    store = old()
    store.put_many({"ballot:lunch": {"id": "lunch", "votes": {"bob": "salad"}}, "vote:tea": {"ann": 1}})
    store.put("ballot:tea", {"id": "tea", "votes": {"ann": 2}})
    assert BallotBox(store).votes("lunch") == {"ann": "soup", "bob": "salad"}
    assert [error.key for error in unreadable_records(store)] == ["vote:tea"]


def test_old_records_stay_until_retention_is_configured(caplog):
    caplog.set_level(logging.INFO)
    store, clock = old(), ManualClock(time.time() + DAY)
    manager = TaskManager(store, clock=clock)
    finish(manager, manager.submit(Task(id="new")))
    manager.close()
    clock.advance(100 * DAY)
    sweep(Sweeper(store, clock=clock), clock)
    assert stored_tasks(store) == ["paid"]
    sweep(Sweeper(store, Retention(), clock=clock), clock)
    assert stored_tasks(store) == []
    assert [line for line in caplog.messages if "deleted" in line] == [
        "retention deleted 1 completed tasks, by its default times; set your own in [retention]",
        "retention deleted 1 completed tasks, 1 ballots, 1 dead letters",
    ]


def test_unknown_fields_survive_a_change_of_each_kind_of_record():
    store = MemoryStore()
    tasks, pools, approvals = TaskManager(store), PoolManager(store), Approvals(store)
    talks, grants, trust = NegotiationProtocol(store), DelegationProtocol(store), TrustModel(store=store, name="t")
    net, box = ContractNet(tasks, store), BallotBox(store)
    auction = BiddingProtocol(AuctionType.FIRST_PRICE_SEALED_BID, store, auction_id="a")
    auction.submit_bid("ann", 1)
    pools.create_pool({"id": "p"})
    net.announce("ann", Task(id="t"), closes_in_sec=DAY)
    box.cast("b", "ann", 1)
    trust.record_outcome("ann", success=True)
    asked, talk = approvals.ask("ann", JoinPool("p")), talks.create_session("ann", ["bob"], 1)
    grant = grants.delegate("ann", "bob", ["read"])
    changes = {
        "auction:a": lambda: auction.submit_bid("bob", 2),
        "pool:p": lambda: pools.join_pool("bob", "p"),
        "contract:t": lambda: net.bid("bob", "t", 1),
        "task:t": lambda: tasks.cancel_task("t"),
        "ballot:b": lambda: box.cast("b", "bob", 1),
        "trust:t:ann": lambda: trust.record_outcome("ann", success=True),
        f"approval:{asked}": lambda: approvals.deny(asked, by="cy"),
        f"negotiation:{talk}": lambda: talks.accept(talk, "bob"),
        f"delegation:{grant}": lambda: grants.revoke(grant),
    }
    store.put("auction:a", store.get("auction:a") | {"rules": store.get("auction:a")["rules"] | {"fee": 1}})
    for key, change in changes.items():
        store.put(key, before := store.get(key) | {"to_plain": [1]})
        change()
        assert store.get(key) != before
        assert store.get(key)["to_plain"] == [1]
    assert store.get("auction:a")["rules"]["fee"] == 1
    assert [*unreadable_records(store)] == []


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "converge.toml").write_text('[store]\nuse = "sqlite"\npath = "s.db"\n')
    with old(SQLiteStore("s.db")) as store:
        yield store


def converge(command):
    return CliRunner().invoke(cli, command)


READING = ["tasks", "task paid", "agents", "pools", "approvals list", "doctor", "store check"]


@pytest.mark.parametrize("command", [*READING, "store ls", "store copy converge.toml sqlite:copy.db"])
def test_a_command_that_reads_does_not_migrate(project, command):
    before = project.changes()
    assert converge(command).exit_code == 0
    assert project.changes() == before


def test_old_results_are_listed_until_they_are_forgotten(project):
    assert '"paid"' in converge("tasks --json").output
    assert converge("forget --older-than 1d").output == "Deleted 1 task.\n"


@pytest.mark.soak_except("pool:p-doctor", "converge:format-store check")
@pytest.mark.parametrize("command", ["doctor", "store check"])
@pytest.mark.parametrize("key", ["pool:p", FORMAT_KEY])
def test_commands_name_an_unreadable_record_and_repair_moves_it_aside(project, command, key):
    project.put(key, "garbage")
    result = converge(command)
    assert (result.exit_code, key in result.output) == (1, True)
    assert converge("store check --repair").exit_code == 0
    assert converge(command).exit_code == 0


def test_old_records_that_are_copied_into_a_migrated_store_are_migrated(project):
    with SQLiteStore("new.db") as new:
        migrate(new)
        assert converge("store copy converge.toml sqlite:new.db --prefix vote:").exit_code == 0
        assert BallotBox(new).votes("lunch") == {"ann": "soup"}


def test_a_newer_format_is_refused_by_its_number(project):
    project.put(FORMAT_KEY, {"format": 99})
    before = project.changes()
    for command in [*READING, "submit add", "forget paid"]:
        result = converge(command)
        assert (result.exit_code, "records format 99" in f"{result.exception} {result.output}") == (1, True), command
    for call in (TaskManager(project).get_task, PoolManager(project).get_pool, BallotBox(project).votes):
        with pytest.raises(StoreError, match=f"records format 99, .* reads formats up to {FORMAT}; upgrade"):
            call("x")
    assert project.changes() == before
