"""Submitting, finding, revoking and erasing the work of a user. An erasure is checked by searching the whole store."""

import json
import math
import time
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from converge.app import App, remember, tool
from converge.coordination._grants import Asker
from converge.coordination._polls.calls import Call, Calls
from converge.coordination._sessions.history import save_state
from converge.coordination.retention import Retention, Sweeper
from converge.coordination.task_manager import TaskManager
from converge.core._grants.chain import Use
from converge.core.errors import StoreError
from converge.core.task import Task
from converge.extensions.llm import LLMAgent
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import Selector, StoreView, TaskSubmitter
from converge.ops import Operator, parse_selector, read_audit, selector_text
from tests.cli.erasing import THERE_AND_BACK, copy, expire_tasks, holding
from tests.llm.agent.delegating import delegating, run
from tests.llm.agent.support_chat import TOPICS, requests, support

ANN = "ann@example.org"
OF_ANN = Selector(user=ANN)
TOTAL = {"refund": {"euros": {"total": 100, "per": 86_400}}}
DAY = 86_400


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    with SQLiteStore(tmp_path / "run.db", "process") as store:
        yield store


@pytest.fixture
def tasks(store):
    return TaskManager(store)


def submit(tasks, user, task_id=None, may=None, **constraints):
    if user is not None:
        constraints["grants"] = [{"to": "job", "at": time.time(), "user": user, **({"may": may} if may else {})}]
    return tasks.submit(Task(task_id, "job", required_capabilities=["job"], constraints=constraints))


def finish(tasks, *task_ids, state=None):
    for task_id in task_ids:
        assert tasks.claim("worker", task_id)
        if state is not None:
            save_state(tasks, tasks.get_task(task_id), state)
        tasks.report("worker", task_id, None)


def refund(tasks, task_id, euros, name="refund"):
    """Ask for a call as the worker of a task does, and return why it is refused."""
    use = Use(name, {"euros": euros}, is_chosen=True)
    return tasks._grants.admit(tasks.get_task(task_id)._chain, use, Asker(task_id, f"{task_id} {name} {euros}"))


def stored_ids(store):
    return {key.removeprefix("task:") for key in store.list("task:")}


def chat(lines):
    """Return the store of a chat with handoffs, in which Ann and Bob have said these lines."""
    app, triage, _ = support(LLMAgent, TOPICS)

    async def main():
        for line in lines:
            await triage.options(session="chat 1", user=ANN).ask(f"{line} Mulberry")
            await triage.options(session="chat 2", user="bob").ask(f"{line} Quince")
        return app.tasks.store

    return run(app, main)


# -- submitting


@pytest.mark.parametrize("arguments", [[], ["--ask", "Why?"], ["@rows.jsonl"], ["@rows.csv"]])
def test_submit_gives_each_task_the_grant(converge, tasks, tmp_path, arguments):
    (tmp_path / "rows.jsonl").write_text('{"a": 1}\n{"a": 2}\n')
    (tmp_path / "rows.csv").write_text("a,b\nx,y\nz,w\n")
    done = converge(
        "submit", "desk", *arguments, "--user", "123", "--tenant", "7", "--may", '["orders"]', "--expires", "2h"
    )
    assert done.code == 0
    for task_id in done.out.split():
        [grant] = tasks.get_task(task_id)._chain.chain
        assert (grant.to, grant.user, grant.tenant, grant.may) == ("desk", "123", "7", {"orders": {}})
        assert grant.until == grant.at + 7_200


@pytest.mark.parametrize("rows", [[], ["@rows.jsonl"]])
@pytest.mark.parametrize(
    ("wrong", "remedy"),
    [
        (["--user", ""], "is a shell variable not set?"),
        (["--user", "ann", "--user", "bob"], "give it once"),
        (["--may", "null"], "leave it out"),
        (["--may", "orders"], "write a list or an object"),
        (["--may", '"orders"'], "a list of names or a dict"),
        (["--may", json.dumps(TOTAL)], "counts for a user"),
        (["--expires", "1900000000"], "not a Unix time"),
        (["--expires", "0"], "above 0"),
        (["--expires", "2030-01-01"], "such as 90s or 2h"),
    ],
)
def test_an_invalid_grant_is_refused_and_nothing_is_stored(converge, store, tmp_path, rows, wrong, remedy):
    (tmp_path / "rows.jsonl").write_text('{"a": 1}\n')
    done = converge("submit", "desk", *rows, *wrong)
    assert done.code != 0
    assert remedy in done.err
    assert store.list("task:") + store.list("find:") == []


@pytest.mark.parametrize("same", [["--key", "k"], ["--id", "t"], ["@rows.jsonl", "--key", "k"]])
def test_a_key_or_an_id_serves_one_user(converge, store, tmp_path, same):
    (tmp_path / "rows.jsonl").write_text('{"a": 1}\n')
    first = converge("submit", "desk", *same, "--user", "ann")
    assert converge("submit", "desk", *same, "--user", "ann").out == first.out
    for other in (["--user", "bob"], [], ["--may", "[]"]):
        refused = converge("submit", "desk", *same, *other)
        assert (refused.code, refused.out) == (1, "")
    assert len(stored_ids(store)) == 1


def test_a_program_cannot_pass_none_or_a_misspelt_option_for_a_user(tasks):
    for wrong in ({"user": None}, {"usr": "ann"}, {"user": 7}):
        with pytest.raises(TypeError):
            TaskSubmitter(tasks).submit("desk", {}, **wrong)
    with pytest.raises(TypeError):
        Operator(tasks.store).revoke(None)


# -- revoking


def test_revoke_ends_the_earlier_grants_of_one_user_and_counts_the_open_tasks(converge, tasks):
    earlier = submit(tasks, "ann")
    of_bob = submit(tasks, "bob")
    finish(tasks, submit(tasks, "ann"))
    assert converge("revoke", "ann", "--reason", "left").out == "Revoked the grants for ann, who has 1 open task.\n"
    entry = next(read_audit(tasks.store))
    assert (entry.action, entry.target, entry.count, entry.reason) == ("revoke", "ann", 1, "left")
    assert "revoked" in refund(tasks, earlier, 1)
    assert refund(tasks, of_bob, 1) is None
    assert refund(tasks, submit(tasks, "ann"), 1) is None
    assert "check the id" in converge("revoke", "Ann").err
    assert converge("revoke", "").code == 2


@pytest.mark.parametrize("command", [("revoke",), ("forget", "--yes", "--user")])
def test_a_command_in_the_wrong_store_says_that_it_has_no_task_of_the_user(converge, tasks, command):
    finish(tasks, submit(tasks, "bob"))
    assert "Warning: no task works for the user 'ann' in this store" in converge(*command, "ann").err
    assert "Warning" not in converge(*command, "bob").err


# -- seeing


def test_task_shows_the_chain_and_the_refusals_of_its_subtasks(converge, tasks):
    submit(tasks, "ann\x1b[2J", "first", may={"refund": {"euros": {"max": 50}}})
    chain = [*tasks.get_task("first").constraints["grants"], {"to": "clerk", "at": 1.0, "may": {}}]
    submit(tasks, None, "below", parent=["first", None], grants=chain)
    refund(tasks, "first", 400)
    refund(tasks, "below", 1, "erase")

    shown = converge("task", "first").out
    assert "\x1b" not in shown
    assert "constraints" not in shown
    grant, own, of_subtask = (line for line in shown.splitlines() if line.startswith(("grant", "refused")))
    assert grant.endswith("may refund(euros: from 0 to 50)")
    assert own.startswith(f"refused: refund at {time.strftime('%Y')}")
    assert of_subtask.endswith("in subtask below: the grant of this task does not allow erase")
    assert "\ngrant: to clerk; may nothing\n" in converge("task", "below").out

    described = json.loads(converge("task", "first", "--json").out)
    assert [grant["user"] for grant in described["grants"]] == ["ann\x1b[2J"]
    assert [refusal["task_id"] for refusal in described["refusals"]["items"]] == ["first", "below"]
    assert "refusals" not in converge("task", submit(tasks, None), "--json").out


def test_commands_select_by_user_and_read_no_other_task(converge, store, tasks):
    ids = [submit(tasks, "123"), submit(tasks, "123", session="s"), submit(tasks, "1234"), submit(tasks, None)]
    with patch.object(SQLiteStore, "get_many", autospec=True, side_effect=SQLiteStore.get_many) as reads:
        assert {task.id for task in StoreView(store).select(Selector(user="123"))} == {*ids[:2]}
    assert [task_id for task_id in ids if task_id in repr(reads.call_args_list)] == ids[:2]
    assert len(json.loads(converge("tasks", "--user", "123", "--json").out)) == 2
    assert converge("cancel", "--user", "123", "--session", "s", "--yes").out == "Cancelled 1 task.\n"
    assert converge("retry", "--user", "123", "--cancelled", "--yes").out == "Retried 1 task.\n"
    assert converge("cancel", "--user", "123", "--yes").out == "Cancelled 2 tasks.\n"
    assert "no task works for the user '12'" in converge("tasks", "--user", "12").err
    assert converge("forget", "--user", "", "--yes").code == 2
    assert parse_selector(selector_text(Selector(user="123"))) == Selector(user="123")


def test_an_approval_names_its_user_and_is_erased_after_its_turn_has_expired(converge, store):
    app = App("memory")

    @tool(approval=True)
    async def ship(address: str) -> str:
        return "shipped"

    desk = app.add("desk", LLMAgent, delegating("ship", address="Mulberry Lane"), tools=[ship])

    async def main():
        handle = desk.options(session="chat", user=ANN).submit("Ship it.")
        approvals, [asked] = await requests(app)
        approvals.approve(asked.id, by="carol")
        await handle
        return app.tasks.store

    copy(run(app, main), store)
    assert f"  for {ANN}" in converge("approvals", "list", "--all").out
    expire_tasks(store)
    assert holding(store, "Mulberry") == {"approval"}
    Operator(store).forget(OF_ANN)
    assert not holding(store, "Mulberry")


# -- erasing


def test_forget_names_the_facts_of_a_user_whose_tasks_are_gone(converge, store):
    app = App(store)

    @app.task
    async def note() -> None:
        await remember("diet", "no walnuts")

    app.run(note.options(user=ANN).submit())
    converge("forget", "--name", "note", "--yes")
    done = converge("forget", "--user", ANN, "--yes")
    assert "Erased 1 fact about the user." in done.out
    assert "no task works" not in done.err
    assert not holding(store, "walnuts")


@pytest.mark.parametrize("have_expired", [False, True])
@pytest.mark.slow
def test_forget_erases_a_users_conversations_with_their_handoffs(converge, store, have_expired):
    copy(chat(THERE_AND_BACK), store)
    if have_expired:
        expire_tasks(store)
    of_bob = {key for key in store.list("") if "Quince" in repr(store.get(key))}
    assert f"This would erase the user '{ANN}'" in converge("forget", "--user", ANN).err
    assert holding(store, "Mulberry")

    done = converge("forget", "--user", ANN, "--yes")
    assert done.code == 0
    assert "Erased the histories" in done.out
    assert "The audit trail keeps the user's id" in done.err
    assert holding(store, ANN) == {"audit"}
    assert not holding(store, "Mulberry") | holding(store, "chat 1")
    assert of_bob <= {*store.list("")}

    Operator(store).forget(Selector(session="chat 2"))
    assert store.list("find:") + store.list("grant-") + store.list("agent-session:") == []


def fill(tasks):
    """Store one of each record that belongs to Ann, and a task of Bob."""
    submit(tasks, ANN, "turn", may=TOTAL, session="chat")
    assert refund(tasks, "turn", 60) is None
    assert refund(tasks, "turn", 70) is not None
    submit(tasks, ANN, "detached", parent=["turn", None], detached=True)
    submit(tasks, ANN, "keyed", parent=["turn", None], once_key="keyed")
    submit(tasks, "bob", "of bob")
    finish(tasks, "detached", "keyed", "of bob")
    finish(tasks, "turn", state="Mulberry")
    open_call(tasks, "turn")
    tasks.revoke_grants(ANN)


def open_call(tasks, task_id):
    seat = {"who": "judge", "seat": "judge", "shown": "judge", "is_named": True}
    caller = {"parent": [task_id, None], "grants": tasks.get_task(task_id).constraints["grants"]}
    call = Call(poll=task_id, kind="vote", pool="p", question="?", deadline=time.time() + 600, **seat, **caller)
    Calls(tasks.store).open([call])


def assert_is_erased(store):
    assert holding(store, ANN) <= {"audit"}
    assert not holding(store, "Mulberry")
    assert stored_ids(store) == {"of bob"}
    assert [key.partition(":")[0] for key in store.list("grant-")] == ["grant-revoked"]


def test_a_copy_of_the_store_is_sound_and_erases_all_but_the_revocation(converge, tasks, tmp_path):
    fill(tasks)
    keys = tasks.store.list("")
    assert converge("store", "check", "--repair").code == 0
    assert converge("store", "ls", "--long").code == 0
    assert tasks.store.list("") == keys
    assert converge("store", "copy", "sqlite:run.db", "sqlite:copy.db").code == 0
    done = converge("forget", "--user", ANN, "--yes", "--store", "sqlite:copy.db")
    assert (done.code, done.out.splitlines()[0]) == (0, "Deleted 3 tasks.")
    with SQLiteStore(tmp_path / "copy.db") as copied:
        assert_is_erased(copied)


def test_damaged_records_of_grants_are_reported_and_moved_aside(converge, tasks):
    fill(tasks)
    for key in tasks.store.list("grant-"):
        tasks.store.put(key, {"other": 1})
    assert converge("task", "turn").code == 0
    assert "4 problems found" in converge("store", "check").out
    assert converge("store", "check", "--repair").code == 0


def test_a_repeat_finishes_an_erasure_that_was_interrupted_at_any_deletion():
    for allowed in count():
        tasks = TaskManager(MemoryStore())
        fill(tasks)
        calls = count()

        def failing(method, calls=calls, allowed=allowed):
            def delete(*arguments):
                if next(calls) >= allowed:
                    raise StoreError("the disk is gone")
                return method(*arguments)

            return delete

        methods = {name: failing(getattr(MemoryStore, name)) for name in ("delete_many", "delete_unchanged")}
        try:
            with patch.multiple(MemoryStore, **methods):
                tasks.forget_user(ANN)
        except StoreError:
            Operator(tasks.store).forget(OF_ANN)
            assert_is_erased(tasks.store)
        else:
            break
    assert allowed >= 5


def test_an_open_task_keeps_its_subtasks_its_history_its_vote_and_the_totals(converge, tasks):
    finish(tasks, submit(tasks, ANN, "earlier", session="chat"), state="Mulberry")
    submit(tasks, ANN, "open", may=TOTAL, session="chat")
    assert refund(tasks, "open", 60) is None
    submit(tasks, ANN, "paid", parent=["open", None])
    submit(tasks, ANN, "booked", parent=["paid", None])
    finish(tasks, "booked", "paid")
    open_call(tasks, "open")

    done = converge("forget", "--user", ANN, "--yes")
    assert (done.code, done.out) == (1, "Deleted 1 task.\n")
    for line in ("Left open: it is open", "Left booked: it belongs to the work of open", "Left pool-call:"):
        assert line in done.err
    assert stored_ids(tasks.store) == {"open", "paid", "booked"}
    assert holding(tasks.store, "Mulberry")
    assert "40 is left" in refund(tasks, "open", 50)

    converge("cancel", "--user", ANN, "--yes")
    assert converge("forget", "--user", ANN, "--yes").code == 0
    assert holding(tasks.store, ANN) | holding(tasks.store, "Mulberry") == {"audit"}


def test_the_tasks_of_others_stay_and_a_caller_without_a_user_is_reported(tasks):
    finish(tasks, submit(tasks, ANN, "of ann", session="room"), state="Mulberry")
    of_bob = {"session": "room", "grants": [{"to": "other", "at": time.time(), "user": "bob"}]}
    finish(tasks, tasks.submit(Task("of bob", required_capabilities=["other"], constraints=of_bob)), state="Quince")
    submit(tasks, None, "nightly")
    finish(tasks, submit(tasks, ANN, "statement", parent=["nightly", None]), "nightly")
    report = Operator(tasks.store).forget(OF_ANN)
    assert (report.count, report.histories, [*report.left]) == (2, 1, ["nightly"])
    assert stored_ids(tasks.store) == {"of bob", "nightly"}
    assert not holding(tasks.store, "Mulberry")
    assert Operator(tasks.store).forget(Selector(user="bob")).histories == 1


def test_task_says_when_a_grant_has_been_revoked(tasks, converge):
    task_id = submit(tasks, ANN)
    assert "ended:" not in converge("task", task_id).out
    converge("revoke", ANN)
    assert "ended: the grant of this task has been revoked" in converge("task", task_id).out


def test_a_narrower_selector_leaves_the_histories_and_the_totals(tasks):
    fill(tasks)
    Operator(tasks.store).forget(Selector(user=ANN, statuses=["done"]))
    assert stored_ids(tasks.store) == {"of bob"}
    assert holding(tasks.store, "Mulberry")
    assert tasks.store.list("grant-total:")


def test_retention_keeps_the_way_to_a_history_as_long_as_that_history(tasks):
    def sweep(days):
        clock = SimpleNamespace(time=lambda: time.time() + days * DAY, monotonic=lambda: 0.0)
        tasks.store.delete("retention:turn")
        sweeper = Sweeper(tasks.store, Retention(grants_sec=math.inf), clock=clock)
        while sweeper.step():
            pass

    finish(tasks, submit(tasks, ANN, session="room"), state="Mulberry")
    [history] = tasks.store.list("agent-session:")
    tasks.store.put(history, tasks.store.get(history) | {"used_at": time.time() + 20 * DAY})
    sweep(days=31)
    assert tasks.store.list("grant-session:")
    sweep(days=51)
    sweep(days=52)
    assert tasks.store.list("grant-session:") + tasks.store.list("agent-session:") == []


@pytest.mark.parametrize("raced", [None, "grant-session", "agent-session"])
def test_a_history_follows_its_new_listing_and_later_shares_a_commit_with_it(tasks, raced, monkeypatch):
    store = tasks._tasks.store
    write = tasks._tasks._write
    commits = []

    def watched_write(writes):
        kinds = [write.key.partition(":")[0] for write in writes]
        if "task" not in kinds:
            commits.append(kinds)
        if raced and kinds == ["grant-session", "agent-session"]:
            key = writes[kinds.index(raced)].key
            store.put(key, store.get(key) | {"of another writer": True})
        return write(writes)

    monkeypatch.setattr(tasks._tasks, "_write", watched_write)
    turns = [submit(tasks, ANN, session="chat") for _ in range(2)]
    finish(tasks, *turns, state="Mulberry")
    repeats = [[raced]] if raced else []
    assert commits == [["grant-session"], ["agent-session"], ["grant-session", "agent-session"], *repeats]
    for kind in ("grant-session", "agent-session"):
        [key] = store.list(f"{kind}:")
        assert (store.get(key)["turns"], "of another writer" in store.get(key)) == (turns, kind == raced)
