"""The present code and the previous release share a store: each takes over the other's work, and both work together.

Each feature that stores something by default needs a scenario here. Add a subclass of `Scenario` to
side_by_side_program.py, beside the functions that it needs. It has three methods:

    begin()             submits work, waits until that is half done, and returns the id of its task
    take_over(task_id)  runs under the other release, and brings the work to its end
    check(task_id)      runs under each release, and asserts the outcome and the effects

The work notes its effects with `do(name, effect)`, and needs one before the handover and one after it. Nothing else has
to change: every scenario runs in an upgrade, in a rollback and beside both workers. The previous release runs the same
file, so put what only the present code has behind `if SIDE == "new"`. The tests of the gate load that file
under 0.4 too. Where the two releases are meant to behave differently, write a test of its own.
"""

import json
import signal

import pytest

from converge.application import named_store
from tests.releases.recorded import ROOT
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    assert_refuses_the_store,
    beside_0_4,
    beside_the_previous_release,
    effects_in,
    format_of,
    stored,
)

pytestmark = SIDE_BY_SIDE

RENAME_THE_FOLLOW_UP = """
from converge.coordination._tasks.ends.dependents import Dependents

add = Dependents.add
Dependents.add = lambda self, action, *rest: add(self, "undo" if action == "compensate" else action, *rest)
"""
USE_A_GATED_FEATURE = f"""
sys.path.append({str(ROOT)!r})
from tests.core.coordination import made_up_feature

made_up_feature.install()

@app.task
async def paint(name: str) -> None:
    do(name, "paint")

paint_red = made_up_feature.coloured(paint)

@app.workflow
async def decorate(name: str) -> None:
    await pay(name)
    await paint_red.submit(name)
"""


def hand_over(round_name, first, second, how, shared):
    """Begin all scenarios under the running worker of `first`, end it with the signal `how`, and finish them."""
    first.client("begin", round_name)
    first.end_worker(how)
    (shared / f"{round_name}.handed-over").touch()
    second.start_worker()
    second.client("take_over", round_name)
    first.client("check", round_name)
    second.client("check", round_name)
    files = list(shared.glob(f"{round_name}.*.effects"))
    assert files
    for file in files:
        sides = {side for _effect, side in effects_in(file)}
        assert sides == {"old", "new"}, f"only one release has worked on {file.stem}"


def work_together(old, new, shared):
    """Beside both workers, the client of each release finishes what the other's has begun."""
    rounds = [("from-old", old, new), ("from-new", new, old)]
    for round_name, first, _ in rounds:
        first.client("begin", round_name)
    for round_name, _, _ in rounds:
        (shared / f"{round_name}.handed-over").touch()
    for round_name, first, second in rounds:
        second.client("take_over", round_name)
        first.client("check", round_name)
    for side in (old, new):
        side.client("wait_for_workers", "old", "new")


@beside_the_previous_release
@pytest.mark.parametrize(
    ("kind", "upgrade_signal", "rollback_signal"),
    [
        # A kill costs half a minute, so each store has one, in another direction.
        pytest.param("sqlite", signal.SIGTERM, signal.SIGKILL, id="sqlite"),
        pytest.param("postgres", signal.SIGKILL, signal.SIGTERM, id="postgres"),
    ],
)
def test_each_release_takes_over_the_work_of_the_other(old, new, address, upgrade_signal, rollback_signal, tmp_path):
    old.start_worker()
    hand_over("upgrade", old, new, upgrade_signal, tmp_path)
    hand_over("rollback", new, old, rollback_signal, tmp_path)

    new.start_worker()
    work_together(old, new, tmp_path)
    old.end_worker()
    new.end_worker()

    assert format_of(address) == 4  # the previous release has raised it, with the first grant
    checked = old.converge("store", "check")
    assert (checked.returncode, checked.stdout) == (0, "sound: no problems found\n")


@beside_the_previous_release
@pytest.mark.parametrize("kind", ["sqlite"])
def test_a_follow_up_that_the_previous_release_does_not_know_is_found(old, new, address):
    new.add_to_program(RENAME_THE_FOLLOW_UP)
    new.start_worker()
    new.client("begin", "rollback", "Cancelled")
    follow_ups = [record.get("then") for record in stored(address, "task-needs:").values()]
    assert "undo" in follow_ups, "the follow-up was not planted"
    new.end_worker()
    old.start_worker()
    # The cancel itself submits the cleanup, so a short wait is enough.
    with pytest.raises(AssertionError, match="timed out waiting for the cleanup to be submitted"):
        old.client("take_over", "rollback", "Cancelled", patience=2)


CHAT_WITH_NOTES = """
from jobs import *
from converge.coordination.task_io import SessionNotes

scenario = Handoff("erased", 60)
stopped = reception.handle(scenario.begin())
stopped.cancel()
(SHARED / "erased.handed-over").touch()
reception.options(session=scenario.name).submit("And now?").result(60)
SessionNotes(app.tasks, "reception", scenario.name).update("transcript", lambda _: "a passport")
"""


@beside_the_previous_release
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_the_previous_release_erases_files_stopped_turns_and_notes(old, new, address):
    new.start_worker()
    chatted = new.run("-c", CHAT_WITH_NOTES)
    assert chatted.returncode == 0, chatted.stdout
    new.end_worker()
    assert sum("note" in record for record in stored(address, "agent-session:").values()) == 3
    assert old.converge("store", "check").returncode == 0

    forgotten = old.converge("forget", "--session", "erased.Handoff", "--yes")

    assert forgotten.returncode == 0, forgotten.stdout
    assert stored(address, "agent-session:") == stored(address, "event:") == {}
    assert "passport" not in repr(stored(address, ""))


RETRY_THAT_USES_ITS_ID = """
from jobs import *

scenario = Resumed("own-id", 60)
failed = subscriber.options(key="own-id").submit(scenario.name)
scenario.wait_for_end(failed.id)
(SHARED / f"{scenario.name}.repaired").touch()
retry = subscriber.handle(app.tasks.requeue(failed.id))
if SIDE == "old":
    scenario.wait_until_parked(retry.id)
else:
    retry.send("end")
    retry.result(30)
    scenario.expect_effects("ship", "ship")
"""


@beside_0_4
@pytest.mark.parametrize("kind", ["sqlite"])
def test_a_retry_keeps_the_id_that_0_4_has_shown_it(old, new):
    for side in (old, new):
        side.start_worker()
        ran = side.run("-c", RETRY_THAT_USES_ITS_ID)
        assert ran.returncode == 0, ran.stdout
        side.end_worker()


TALKER = """
from converge.app import answer, set_state

@app.workflow
async def talker() -> None:
    await set_state("a passport")
    await answer("show", lambda: "a passport")
"""
TALK_AND_JOIN = """
from jobs import *

single = talker.options(session="talk", if_busy="join")
assert single.submit().id == (handle := single.submit()).id
assert asyncio.run(handle.ask("show")) == handle.state()
handle.result(30)
"""
QUEUE_FOR_THE_OLD_WORKER = """
from jobs import *

for name in ("replaced", "last"):
    handle = order.options(session="page", if_busy="replace", delay=1).submit(name)
handle.send("ship", "at once")
handle.result(60)
assert not (SHARED / "replaced.effects").exists()
"""


@beside_the_previous_release
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_the_previous_release_runs_sessions_and_erases_states_and_replies(old, new, address):
    new.add_to_program(TALKER)
    for worker, script in ((new, TALK_AND_JOIN), (old, QUEUE_FOR_THE_OLD_WORKER)):
        worker.start_worker()
        ran = new.run("-c", script)
        assert ran.returncode == 0, ran.stdout
        worker.end_worker()
    assert repr(stored(address, "event:")).count("passport") == 2
    assert old.converge("store", "check").returncode == 0

    forgotten = old.converge("forget", "--session", "talk", "--yes")

    assert forgotten.returncode == 0, forgotten.stdout
    assert "passport" not in repr(stored(address, ""))


@beside_0_4
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_a_gated_feature_is_refused_beside_0_4_and_then_keeps_it_out(old, new, address, tmp_path):
    names_the_release = "runs Converge 0.4."
    submit = "import jobs; jobs.paint_red.submit('wall').result(60)"
    new.add_to_program(USE_A_GATED_FEATURE)
    old.start_worker()
    old_format = format_of(address)

    # The submission is refused.
    tasks_before = stored(address, "task:").keys()
    refused = new.run("-c", submit)
    assert refused.returncode == 1
    assert names_the_release in refused.stdout
    assert stored(address, "task:").keys() == tasks_before

    new.start_worker()
    assert format_of(address) == old_format

    # When the old worker has stopped, it goes through.
    old.end_worker()
    accepted = new.run("-c", submit)
    assert accepted.returncode == 0, accepted.stdout
    assert new.converge("submit", "decorate", '{"name": "hall"}', "--id", "hall").returncode == 0
    ended = new.run("-c", "import jobs; jobs.decorate.handle('hall').result(60)")
    assert ended.returncode == 0, ended.stdout
    assert effects_in(tmp_path / "wall.effects") == [("paint", "new")]
    assert effects_in(tmp_path / "hall.effects") == [("pay", "new"), ("paint", "new")]
    new.end_worker()
    assert_refuses_the_store(old)

    # A repair runs the migrations again, and must not let the old release back in.
    with named_store(address).open(create=False) as store:
        store.put("task:damaged", 1)
    old.converge("store", "check", "--repair")
    repaired = new.converge("store", "check", "--repair")
    assert "task:damaged" not in stored(address, "task:"), repaired.stdout
    assert_refuses_the_store(old)


FIRST_USES = {
    "grants": "assert which_side.options(user='ann').submit().result(60) == 'old'",
    "stored schedules": "which_side.schedule('nightly').set('@daily')",
}


@beside_the_previous_release
@pytest.mark.parametrize(("kind", "feature"), [("sqlite", "grants"), ("postgres", "stored schedules")])
def test_a_gated_feature_neither_waits_for_the_previous_release_nor_keeps_it_out(old, new, address, feature):
    old.start_worker()
    assert format_of(address) == 3

    used = new.run("-c", f"from jobs import *; {FIRST_USES[feature]}")

    assert used.returncode == 0, used.stdout
    assert format_of(address) == 4
    findings = json.loads(new.converge("doctor", "--json").stdout)
    rollback, other_version = [finding for finding in findings if finding["check"] == "release"]
    assert f"previous minor release is possible, but not to 0.4, because {feature} have" in rollback["text"]
    assert (rollback["status"], other_version["status"]) == ("ok", "ok")
    old.end_worker()
    old.start_worker()
    assert old.converge("store", "check").returncode == 0
