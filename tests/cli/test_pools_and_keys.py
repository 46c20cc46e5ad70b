"""`converge pools`, `keys` and `topics`, and what `doctor`, `why` and `store` say about names and ballots."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack

import pytest
from click.shell_completion import ShellComplete

from converge.cli.main import cli
from converge.coordination._topics.subscriptions import Subscription
from converge.coordination.approvals import Approvals
from converge.core.decisions import InvokeTool, Vote
from converge.core.message import Message
from converge.extensions.storage.sqlite import SQLiteStore
from tests.dashboard.board import KEYS, SECOND_KEY, Board
from tests.dashboard.browser import wait_until

GHOST = "90" * 32


@pytest.fixture
def board(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{tmp_path}/converge.db")
    with SQLiteStore(tmp_path / "converge.db") as store:
        yield Board(store)


def data(converge, *arguments):
    done = converge(*arguments, "--json")
    assert done.out, done.err
    return json.loads(done.out)


def words(done):
    return re.sub(r"\d\d:\d\d( on [\d-]+)?", "TIME", " ".join((done.out + done.err).split()))


def findings(converge):
    return [(each["status"], each["text"]) for each in data(converge, "doctor") if each["check"] == "pools"]


def states(converge, *name):
    return {key["id"]: key["state"] for key in data(converge, "keys", "list", *name)}


def test_a_listing_counts_seats_and_its_json_keeps_the_keys(converge, board):
    board.stop("west")
    assert words(converge("pools")).endswith("counsel, security, style (offline)")
    (pool,) = data(converge, "pools")
    assert {"id": KEYS["style"], "name": "style", "online": False} in pool["members"]
    assert (len(pool["members"]), len(pool["seats"])) == (4, 3)


def test_a_pool_shows_its_members_with_replicas_and_trust(converge, board):
    board.pools.get_pool("board").trust_model.update_trust(SECOND_KEY, 0.25)
    board.stop("west")
    assert words(converge("pools", "show", "board")).endswith(
        "counsel 0.75 c1c1c1c1 north running, holds the seat c2c2c2c2 south running "
        "security 0.50 5e5e5e5e north running style 0.50 57575757 west not running"
    )
    assert "Did you mean 'board'?" in converge("pools", "show", "bord").err


def test_a_pool_shows_outcomes_and_keeps_open_bids_sealed(converge, board):
    board.ballot("Release?", counsel="veto", security="yes", style=ValueError("no model"))
    board.auction("lamp", counsel=7, security=4, style=2)
    board.auction("desk", counsel=987.25)
    shown = words(converge("pools", "show", "board"))
    assert "no decision at TIME: counsel voted 'veto'" in shown
    assert 'voted "yes": security failed (no model): style' in shown
    assert "won by counsel for 4 at TIME bid 7: counsel" in shown
    assert "open until TIME bid: counsel awaited: security, style" in shown
    assert "987.25" not in shown + converge("pools", "show", "board", "--json").out
    assert [each["id"] for each in data(converge, "pools", "show", "board", "--limit", "1")["polls"]] == [
        "desk",
        "lamp",
    ]


def test_rules_are_set_and_removed_and_a_token_is_never_shown(converge, board, monkeypatch):
    monkeypatch.setenv("POOL_TOKEN", "open sesame")
    options = "--admission", '{use="token", token={env="POOL_TOKEN"}}', "--topics", "a, b", "--trust-threshold", "0.25"
    assert converge("pools", "set", "board", *options, "--governance", "none").code == 0
    rules = data(converge, "pools", "show", "board")["rules"]
    assert (rules["admission_policy"], rules["governance"]) == ({"use": "token"}, None)
    assert (rules["topics"], rules["trust_threshold"], rules["trust_model"]["use"]) == (["a", "b"], 0.25, "default")
    assert not board.pools.join_pool("new", "board", token="wrong")
    assert board.pools.join_pool("new", "board", token="open sesame")


def test_a_new_allow_list_names_the_members_that_it_lacks(converge, board):
    done = converge("pools", "set", "board", "--admission", f'{{use="whitelist", agents=["style", "{SECOND_KEY}"]}}')
    assert (done.code, done.err) == (0, "Not on its list, but members until `converge pools remove`: security\n")
    assert "would refuse a new key of counsel" in converge("keys", "rotate", "counsel").err


@pytest.mark.parametrize(
    ("arguments", "code", "error"),
    [
        (["--governance", '{use="veto", veto_agent_id="consel"}'], 1, "no member 'consel'. Did you mean 'counsel'?"),
        (["--governance", '{use="dictatorial", leader_id="clerk"}'], 1, "clerk cannot vote"),
        (["--governance", "vito"], 2, "Did you mean 'veto'?"),
        (["--governance", "veto"], 2, "veto_agent_id"),
        (["--governance", ""], 2, "governance"),
        (["--governance", '{"use": "veto"}'], 2, "it is not TOML"),
        (["--admission", '{use="token", token={env="NOT_SET"}}'], 2, "NOT_SET"),
        (["--trust", "none", "--trust-threshold", "0.5"], 1, "no trust model"),
        (["--trust-threshold", "nan"], 2, "from 0 to 1"),
        (["--topics", "a,,b"], 2, "namespace"),
        (["--topics", "[1]"], 2, "topic"),
        ([], 2, "Give one or more of"),
    ],
)
def test_wrong_rules_change_nothing(converge, board, arguments, code, error):
    board.start("east", {"clerk": "e1" * 32}, vote="unable")
    before = board.store.get("pool:board")
    done = converge("pools", "set", "board", *arguments)
    assert (done.code, error in done.err) == (code, True), done.err
    assert board.store.get("pool:board") == before


def test_an_option_before_the_subcommand_is_refused(converge, board):
    done = converge("pools", "--store", "sqlite:other.db", "remove", "board", "style")
    assert (done.code, "Write --store after `remove`" in done.err) == (2, True)


def test_a_removed_member_is_not_awaited_and_stays_out_until_it_is_added(converge, board):
    board.ballot("Release?", ["parked", None], counsel="yes", security="yes")
    assert "governance of pool 'board' names counsel" in converge("pools", "remove", "board", "counsel").err
    assert [converge("pools", "remove", "board", "style").out for _ in range(2)] == ["Removed style from board.\n"] * 2
    assert {board.store.get(key)["task"] for key in board.store.list("task-wake:")} == {"parked"}
    pool = data(converge, "pools", "show", "board")
    assert (pool["removed"], pool["polls"][0]["answers"][2]["state"]) == (["style"], "abstained")
    assert not board.pools.join_pool(KEYS["style"], "board")
    assert converge("pools", "add", "board", "style").code == 0
    assert board.pools.join_pool(KEYS["style"], "board")
    assert "was not removed" in converge("pools", "add", "board", "style").err


def test_keys_are_rotated_and_revoked(converge, board):
    board.stop("south")
    assert words(converge("keys", "rotate", "counsel")).startswith("counsel replaces c1c1c1c1 once")
    assert states(converge, "counsel") == {KEYS["counsel"]: "to be rotated", SECOND_KEY: "retired"}
    board.running_task("held")
    assert converge("keys", "revoke", "5e5e").out.startswith("Revoked 5e5e5e5e of security.")
    assert board.tasks.get_task("held").assigned_to is None
    assert "security 0.50 key revoked" in words(converge("pools", "show", "board"))
    board.start("east", {"style": "58" * 32})
    board.names.change(["style"], lambda record: record.with_successor(KEYS["style"], "58" * 32, 1.0))
    assert [*states(converge, "style").values()] == ["replaced", "live"]
    for wrong, error in (("5e", "too short"), ("", "too short"), ("ffff", "no key has an id")):
        assert error in converge("keys", "revoke", wrong).err
    assert converge("keys", "list", "nobody").code == 1


def test_a_key_keeps_its_name_after_its_process_has_gone(converge, board):
    board.running_task("done")
    board.tasks.report(KEYS["security"], "done", 1)
    Approvals(board.store).ask(KEYS["security"], InvokeTool("pay", {}))
    board.stop("north")
    assert converge("why", "done").out.startswith("security completed it")
    assert "agent security" in converge("approvals", "list").out
    assert "5e5e" not in converge("task", "done").out + converge("tasks").out


def test_why_names_the_awaited_members_and_whether_they_run(converge, board):
    board.ballot("Release?", board.running_task("decide"), security="yes")
    board.auction("lamp", board.running_task("sell"), counsel=1, security=2)
    assert words(converge("why", "decide")) == "Waits for the votes of counsel and style in the pool board until TIME."
    board.stop("west")
    assert words(converge("why", "sell")) == "Waits for the bid of style (not running) in the pool board until TIME."
    doctor = converge("doctor")
    assert doctor.code == 1
    for text in ("stuck: Waits for the bid of style (not running)", "the votes of style (not running)", "pools remove"):
        assert text in doctor.out
    board.tasks.revoke_claim("sell", by="carol")
    assert board.tasks.claim(KEYS["security"], "sell")
    assert data(converge, "why", "sell")["why_code"] == "working"  # the auction was that of an earlier attempt


def test_a_removed_member_that_the_governance_names_is_to_be_added_again(converge, board):
    converge("pools", "remove", "board", "style")
    board.pools.change_pool({"id": "board", "governance": {"use": "veto", "veto_agent_id": "style"}})
    for command in (["doctor"], ["pools", "show", "board"]):
        assert "run `converge pools add board style` and restart it" in converge(*command).out


def test_the_request_for_a_vote_shows_its_question(converge, board):
    Approvals(board.store).ask(KEYS["style"], Vote("7", "yes"), about="the vote 'yes' in pool 'board' on 'Release?'")
    assert "in pool 'board' on 'Release?'" in converge("approvals", "list").out


def test_doctor_tells_a_missing_veto_holder_from_a_pool_that_is_down(converge, board):
    assert findings(converge) == []
    board.stop("north", "south")
    assert findings(converge) == [("problem", "board: its governance names counsel, which is not running")]
    board.stop("west")
    assert (findings(converge), converge("doctor").code) == ([], 0)
    converge("keys", "rotate", "counsel")
    assert findings(converge) == [("warning", "board: its governance names counsel, whose key is retired")]
    converge("keys", "revoke", SECOND_KEY)
    assert findings(converge) == [("problem", "board: its governance names counsel, whose key is revoked")]
    assert converge("doctor").code == 1


@pytest.mark.parametrize(
    ("governance", "status", "text"),
    [
        ({"use": "dictatorial", "leader_id": "boss"}, "problem", "names boss, who is no member"),
        ({"use": "dictatorial", "leader_id": "clerk"}, "problem", "names clerk, which cannot vote"),
        ({"use": "quorum", "quorum": 1.0}, "problem", "quorum is 4 of 4 members, and 3 can vote; it lacks clerk"),
        ({"use": "bicameral"}, "warning", "has no chambers"),
        ({"use": "gone"}, "warning", "'gone' cannot be restored here"),
    ],
)
def test_doctor_notices_a_governance_that_cannot_decide(converge, board, governance, status, text):
    board.start("east", {"clerk": "e1" * 32}, vote="unable")
    board.store.put("pool:board", board.store.get("pool:board") | {"governance": governance})
    ((found, said),) = findings(converge)
    assert (found, text in said) == (status, True), said


def test_doctor_finds_keys_from_before_the_upgrade_that_spoil_a_quorum(converge, board):
    converge("pools", "set", "board", "--governance", '{use="quorum", quorum=0.8}')
    board.pools.join_pool(GHOST, "board")
    assert findings(converge) == [
        ("warning", "board: votes and auctions wait for members that have no name and run nowhere: 90909090"),
        ("problem", "board: its quorum is 4 of 4 members, and 3 can vote and run; it lacks 90909090"),
    ]
    assert converge("pools", "remove", "board", "90909090").code == 0
    assert findings(converge) == []


def test_subscriptions_are_listed_explained_and_removed(converge, board):
    (subscription := Subscription("orders", "invoice")).save(board.store)
    board.tasks.submit(subscription.task(Message(id="1", payload={"event": 5})))
    counts = {"running": 0, "waiting": 1, "failed": 0, "workers": 0}
    assert data(converge, "topics") == [{"topic": "orders", "name": "invoice", **counts}]
    assert 'does not reach subscribers with each="deployment" (invoice)' in converge("send", "orders").err
    assert "It leaves 1 open task" in converge("topics", "remove", "orders", "invoice").err
    assert (data(converge, "topics"), converge("topics", "remove", "orders", "invoice").code) == ([], 1)


def test_the_records_of_names_are_copied_and_checked(converge, board):
    board.ballot("Release?")
    Subscription("orders", "invoice").save(board.store)
    board.store.put("question-ticket:1.ticket", {"since": 1.0})
    converge("keys", "revoke", SECOND_KEY)
    kinds = "agent-key:", "agent-name:", "agent-name-ended:", "pool-call:", "topic-subscription:", "question-ticket:"
    keys = [board.store.list(kind)[0] for kind in kinds]
    assert converge("store", "copy", os.environ["CONVERGE_STORE"], "sqlite:copy.db").code == 0
    assert converge("store", "check", "sqlite:copy.db").code == 0
    with SQLiteStore("copy.db") as copy:
        assert [*map(copy.get, keys)] == [*map(board.store.get, keys)]
    board.store.put_many(dict.fromkeys(keys, "damaged"))
    checked = converge("store", "check")
    assert (checked.code, [key for key in keys if key not in words(checked)]) == (1, [])
    assert [converge(*line.split()).code for line in ("pools", "pools show board", "keys list")] == [0, 0, 0]
    assert "6 records cannot be read" in converge("doctor").out


def test_pools_members_and_keys_are_completed(board):
    def complete(line, start=""):
        return [each.value for each in ShellComplete(cli, {}, "converge", "_X").get_completions(line.split(), start)]

    assert complete("pools show") == ["board"]
    assert complete("pools remove board", "s") == complete("keys rotate", "s") == ["security", "style"]
    assert complete("keys revoke", "c2") == [SECOND_KEY]


PROGRAM = """
import asyncio
from converge.app import App, Member

app = App()
board = app.pool("board", governance={"use": "veto", "veto_agent_id": "counsel"})

class Yes(Member):
    def vote(self, question, options):
        return "yes"

class Slow(Member):
    async def vote(self, question, options):
        await asyncio.Event().wait()

for name, kind in {"counsel": Yes, "security": Yes, "style": Slow}.items():
    board.add(app.add(name, kind))

@app.workflow
async def decide() -> str | None:
    return await board.vote("Release?", ["yes", "no"], timeout=600)
"""


@pytest.mark.soak
def test_two_machines_are_operated_while_they_vote(converge, tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{tmp_path}/converge.db")
    SQLiteStore(tmp_path / "converge.db").close()

    def running(name):
        return {key["id"] for key in data(converge, "keys", "list") if key["name"] == name and key["running"]}

    with ExitStack() as stack:
        for folder in (tmp_path / "a", tmp_path / "b"):
            folder.mkdir()
            (folder / "site_app.py").write_text(PROGRAM)
            command = [sys.executable, "-m", "converge.cli", "run", "site_app.py"]
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=folder)).terminate)
        wait_until(lambda: all(len(running(name)) == 2 for name in KEYS))
        wait_until(lambda: [len(pool["members"]) for pool in data(converge, "pools")] == [6])
        converge("submit", "decide", "--id", "first")
        wait_until(
            lambda: (
                data(converge, "why", "first")["state"] == "pending" and "vote of style" in converge("why", "first").out
            )
        )
        converge("pools", "remove", "board", "style")
        wait_until(lambda: data(converge, "task", "first")["result"] == "yes")

        old = running("counsel")
        converge("keys", "rotate", "counsel")
        wait_until(lambda: len(running("counsel") - old) == 2)
        converge("keys", "revoke", min(running("security")))
        wait_until(lambda: len(running("security")) == 1)
        assert converge("submit", "decide", "--wait", "60").out == '"yes"\n'
        assert findings(converge) == []
