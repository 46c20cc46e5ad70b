"""Tasks of a session wait for, join, replace or stop each other."""

import asyncio
from contextlib import closing

import pytest

from converge.app import App, TaskFailed, Worker, current_journal, receive, sleep
from converge.coordination._tasks.starts.if_busy import IfBusy
from converge.coordination._tasks.starts.session_queue import entries_around
from converge.core._store.task_layout import TURN
from converge.core.task import TaskState
from converge.inspection import TaskSubmitter


class Jobs:
    """An app with a workflow that takes 20 seconds, and logs what it does and undoes."""

    def __init__(self):
        self.app = app = App()
        self.log = []

        @app.step
        async def undo(text: str) -> None:
            await asyncio.sleep(3)
            self.log.append(f"undo {text}")

        @app.step(compensate=undo)
        async def do(text: str) -> None:
            self.log.append(text)

        @app.workflow
        async def job(text: str) -> str:
            await do(text)
            await sleep("work", 20)
            if text == "bad":
                raise ValueError(text)
            return text

        self.job = job
        self.wait = job.options(session="s")
        self.join = self.wait.options(if_busy="join")
        self.replace = self.wait.options(if_busy="replace")
        self.stop = self.wait.options(if_busy="stop")


@pytest.fixture
def jobs(converge_sandbox):
    return Jobs()


@pytest.mark.quick
async def test_workflows_take_turns_and_pass_a_state_on(jobs):
    @jobs.app.workflow
    async def count(step: int) -> int:
        total = (await current_journal().load_session() or 0) + step
        await sleep("work", 20)
        await current_journal().save_session(total)
        return total

    async with jobs.app:
        other = count.options(session="other").submit(7)
        assert await count.options(session="s").submit_many([1, 2, 3]) == [1, 3, 6]
        assert await other == 7


@pytest.mark.parametrize("text", ["cancelled", "bad"])
async def test_a_cleanup_comes_before_the_next_task(jobs, text):
    async with jobs.app:
        first, second, third = jobs.wait.submit_many([text, "b", "c"])
        await asyncio.sleep(5)
        second.cancel()
        if text == "cancelled":
            first.cancel()
        await third
    assert jobs.log == [text, f"undo {text}", "c"]


@pytest.mark.parametrize("if_busy", ["join", pytest.param("replace", marks=pytest.mark.soak), "stop"])
async def test_a_cleanup_is_neither_joined_nor_replaced(jobs, if_busy):
    async with jobs.app:
        first = jobs.wait.submit("a")
        await asyncio.sleep(5)
        first.cancel()
        assert await jobs.wait.options(if_busy=if_busy).submit("b") == "b"
    assert jobs.log == ["a", "undo a", "b"]


async def test_a_cancelled_function_has_time_to_stop(jobs):
    @jobs.app.task
    async def plain(text: str) -> None:
        jobs.log.append(text)
        try:
            await asyncio.sleep(20)
        finally:
            await asyncio.sleep(0.5)
            jobs.log.append("end")

    async with jobs.app:
        first, second = plain.options(session="s").submit_many([*"ab"])
        await asyncio.sleep(5)
        first.cancel()
        await second
    assert jobs.log == ["a", "end", "b", "end"]


@pytest.mark.quick
async def test_calls_share_a_task_until_it_ends(jobs):
    async with jobs.app:
        batch = jobs.join.submit_many([*"ab"])
        assert batch[0].id == batch[1].id == jobs.join.submit("c").id
        assert await batch == ["a", "a"]
        assert await jobs.join.submit("d") == "d"
        assert len(jobs.app.tasks.list_tasks()) == 2


@pytest.mark.soak_except("wait-task", "wait-workflow", "join-caller", "join-timeout in a workflow")
@pytest.mark.parametrize("owner", ["caller", "task", "workflow", "timeout in a workflow"])
@pytest.mark.parametrize("if_busy", ["wait", "join"])
async def test_a_joined_task_outlives_the_wait_of_its_submitter(jobs, owner, if_busy):
    async def call() -> None:
        async with asyncio.timeout(8 if "timeout" in owner else None):
            await jobs.wait.options(if_busy=if_busy).submit("a")

    parent = jobs.app.task(call) if owner == "task" else jobs.app.workflow(call)
    async with jobs.app:
        waiting = asyncio.create_task(call()) if owner == "caller" else parent.submit()
        await asyncio.sleep(5)
        joiner = jobs.join.submit("b")
        if "timeout" not in owner:
            waiting.cancel()
        assert await joiner == "a"


@pytest.mark.quick
async def test_replace_takes_delayed_and_waiting_tasks_and_leaves_a_parked_one(jobs):
    async with jobs.app:
        handles = []
        for text, pause in [("a", 3), ("b", 8), ("c", 6), ("d", 0)]:
            handles.append(jobs.replace.options(delay=5).submit(text))
            await asyncio.sleep(pause)
        assert handles[2].status() is TaskState.CANCELLED
        await handles[3]
        with pytest.raises(TaskFailed, match=f"replaced by task {handles[1].id}"):
            await handles[0]
    assert jobs.log == ["b", "d"]


def test_replace_leaves_a_task_that_was_only_just_claimed_and_keeps_the_queue_short(jobs):
    first = jobs.replace.submit("a")
    assert jobs.app.tasks.claim("somebody", first.id)
    handles = [first, *jobs.replace.submit_many([*"bcd"])]
    assert [handle.status().value for handle in handles] == ["assigned", "cancelled", "cancelled", "pending"]
    assert len(jobs.app.tasks.store.list("task-turn:")) == 2


@pytest.mark.parametrize("is_subtask", [False, True])
async def test_stop_cancels_begun_and_waiting_tasks_and_runs_after_their_cleanup(jobs, is_subtask):
    @jobs.app.workflow
    async def parent(text: str) -> str:
        return await jobs.stop.submit(text)

    async with jobs.app:
        earlier = jobs.wait.submit_many(["a", "b"])
        await asyncio.sleep(5)
        assert await (parent if is_subtask else jobs.stop).submit("c") == "c"
        for handle in earlier:
            with pytest.raises(TaskFailed, match="replaced by task"):
                await handle
    assert jobs.log == ["a", "undo a", "c"]


def test_stop_keeps_the_queue_short(jobs):
    for text in "abc":
        jobs.stop.submit(text)
    assert len(jobs.app.tasks.store.list(TURN)) == 1


async def test_a_task_does_not_stop_its_parent(jobs):
    @jobs.app.workflow
    async def count(number: int) -> None:
        if number:
            await count.options(session="s", if_busy="stop", detached=True).submit(number - 1).stored()
        await sleep("work", 5)
        jobs.log.append(number)

    async with jobs.app:
        count.options(session="s").submit(1)
        await asyncio.sleep(60)
    assert jobs.log == [1, 0]


async def test_a_repeated_key_and_a_retry_replace_nothing(jobs):
    async with jobs.app:
        first = jobs.replace.options(key="k").submit("a")
        second = jobs.replace.submit("b")
        assert jobs.replace.options(key="k").submit("a").id == first.id
        jobs.app.tasks.requeue(first.id)
        assert await second == "b"


@pytest.mark.parametrize("if_busy", [pytest.param("join", marks=pytest.mark.soak), "replace"])
async def test_a_submitter_that_dies_after_its_first_commit_leaves_one_run(jobs, monkeypatch, if_busy):
    def die(*_):
        raise SystemExit

    async with jobs.app:
        if if_busy == "replace":
            jobs.wait.options(delay=5).submit("a")
        with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
            patch.setattr(IfBusy, "_apply_transition" if if_busy == "join" else "_replace_before", die)
            jobs.wait.options(if_busy=if_busy).submit("b")
        await asyncio.sleep(60)
    assert jobs.log == ["b"]


def test_a_join_that_sees_only_the_later_of_two_racing_tasks_takes_the_earlier(jobs, monkeypatch):
    def die(*_):
        raise SystemExit

    with monkeypatch.context() as patch:  # two submitters have stored their tasks, and have not looked yet
        patch.setattr(IfBusy, "_join_before", lambda _, own, request: None if own is request else die())
        for text in ("earlier", "later"):
            with pytest.raises(SystemExit):
                jobs.join.submit(text)

    def without_uncommitted(tasks, record):
        """Read as PostgreSQL may: the first place is visible only after a write of the reader's own."""
        before, after = entries_around(tasks, record)
        return before if tasks.versions([record.id]) else before[1:], after

    monkeypatch.setattr("converge.coordination._tasks.starts.if_busy.entries_around", without_uncommitted)
    joined = jobs.join.submit("third")
    assert jobs.app.tasks.get_task(joined.id).inputs == {"text": "earlier"}


@pytest.mark.parametrize("if_busy", ["join", pytest.param("replace", marks=pytest.mark.soak), "stop"])
async def test_no_call_reaches_the_task_of_another_user(jobs, if_busy):
    call = jobs.wait.options(if_busy=if_busy)
    async with jobs.app:
        handles = [call.options(user="ann").submit("a"), call.submit("b"), call.options(user="bob").submit("c")]
        assert await asyncio.gather(*handles) == [*"abc"]


def test_a_join_needs_the_same_rights(jobs):
    ann = jobs.join.options(user="ann")
    calls = [ann, ann.options(may=["do"]), ann.options(may=[]), ann.options(expires=60)]
    ids = [call.submit("a").id for call in calls]
    assert len({*ids}) == 4
    assert [call.submit("a").id for call in calls] == ids
    assert ann.options(expires=-1).submit("a").id not in ids
    jobs.app.tasks.revoke_grants("ann")
    assert ann.submit("a").id not in ids


async def test_an_agent_is_joined_only_for_the_same_type_of_result(jobs):
    class Echo(Worker):
        async def work(self, task):
            return task.objective

    echo = jobs.app.add("echo", Echo).options(session="s", if_busy="join")
    async with jobs.app:
        assert await asyncio.gather(echo.submit("a"), echo.submit("b"), echo.returning(int).submit(1)) == ["a", "a", 1]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"if_busy": "join"}, "needs a session"),
        ({"session": "s", "if_busy": "skip"}, "must be"),
        ({"session": "s", "if_busy": "join", "key": "k"}, "give only one"),
        ({"session": "s", "if_busy": "join", "detached": False}, "remove detached"),
    ],
)
def test_options_that_cannot_be_applied_are_refused(jobs, options, text):
    with pytest.raises(ValueError, match=text):
        jobs.job.options(**options).submit("a")


@pytest.mark.parametrize("if_busy", ["wait", "join"])
async def test_a_task_that_awaits_its_own_session_fails(jobs, if_busy):
    @jobs.app.task
    async def nest(depth: int) -> None:
        if depth:
            await nest.options(session="s", if_busy=if_busy).submit(0)

    async with jobs.app:
        first, second = nest.options(session="s").submit_many([1, 0])
        with pytest.raises(TaskFailed, match="its own session"):
            await first
        await second


async def test_a_replay_finds_the_joined_task_after_retention(jobs):
    @jobs.app.workflow
    async def parent() -> list[str]:
        handle = jobs.join.submit("b")
        with pytest.raises(RuntimeError, match="stored"):
            handle.id  # noqa: B018
        await handle.stored()
        await receive("go")
        return [handle.id, await handle]

    async with jobs.app:
        first = jobs.join.submit("a")
        waiting = parent.submit()
        await asyncio.sleep(100)
        jobs.app.tasks.forget_ended(0)
        jobs.join.submit("c")
        await waiting.send("go")
        assert await waiting == [first.id, "a"]
        await asyncio.sleep(100)
        jobs.app.tasks.forget_ended(0)
        assert jobs.app.tasks.store.list("task-wanted:") == []


@pytest.mark.parametrize("if_busy", ["replace", "stop"])
async def test_neither_a_replay_nor_a_retry_brings_back_a_replaced_subtask(jobs, if_busy):
    @jobs.app.workflow
    async def parent() -> None:
        jobs.wait.options(if_busy=if_busy, delay=500).submit("old")
        await sleep("one", 100)
        await sleep("two", 100)

    async with jobs.app:
        waiting = parent.submit()
        await asyncio.sleep(50)
        jobs.replace.options(delay=500).submit("new")
        await asyncio.sleep(100)
        waiting.cancel()
        await parent.handle(jobs.app.tasks.requeue(waiting.id))
        await asyncio.sleep(1_000)
    assert jobs.log == ["new"]


def test_joins_and_replacements_in_a_body_and_a_step_survive_each_crash(jobs, converge_sandbox):
    @jobs.app.step
    async def in_step() -> str:
        return (await jobs.join.submit("c").stored()).id

    @jobs.app.workflow
    async def parent() -> list[str]:
        first = await jobs.join.options(delay=500).submit("a").stored()
        second = await jobs.join.submit("b").stored()
        assert first.id == second.id == await in_step()
        shared = await second
        return [shared, await jobs.replace.options(delay=500).submit_many([*"de"])[-1]]

    def scenario():
        jobs.log.clear()
        assert jobs.app.run(parent.submit()) == ["a", "e"]
        assert {*jobs.log} == {"a", "e"}

    converge_sandbox.crash_at_every_step(scenario)


async def test_a_handle_follows_a_join_that_is_made_in_the_background(tmp_path):
    app = App(store=f"sqlite:{tmp_path / 'tasks.db'}")

    @app.workflow
    async def listen(text: str) -> str:
        return text + await receive("word")

    @app.workflow
    async def parent() -> str:
        return await listen.options(session="p", if_busy="replace", delay=60).submit_many([*"abcdef"])[-2]

    single = listen.options(session="s", if_busy="join")
    with closing(app.tasks.store):
        async with app.workers():
            first = listen.options(session="s").submit("a")
            batch = await single.submit_many([*"bc"]).stored()
            assert {handle.id for handle in batch} == {first.id}
            await single.submit("d").send("word", "!")
            assert await batch == ["a!", "a!"]

            second = single.submit("e")
            single.submit("f").cancel()
            with pytest.raises(TaskFailed, match="cancelled"):
                await second
            with pytest.raises(TaskFailed, match="replaced"):
                await parent.submit()


async def test_a_key_that_is_submitted_by_name_leads_to_the_retry(jobs):
    async with jobs.app:
        submitter = TaskSubmitter(jobs.app.tasks)

        def submit():
            ids = [submitter.submit("job", {"text": "a"}, key="k", session="s", check=True)]
            submitter.submit_many("job", [{"text": "b"}], key="rows", on_stored=ids.extend)
            return ids

        first = submit()
        for task_id in first:
            jobs.app.tasks.cancel_task(task_id)
        assert submit() == first
        retries = [*map(jobs.app.tasks.requeue, first)]
        assert submit() == retries
        assert await jobs.job.handle(retries[0]) == "a"


async def test_the_queue_of_a_session_keeps_few_places_of_completed_turns(jobs):
    lengths = []
    async with jobs.app:
        for number in range(9):
            await jobs.wait.submit(str(number))
            lengths.append(len(jobs.app.tasks.store.list(TURN)))
    assert lengths == [1, 2, 3, 4, 1, 2, 3, 4, 1]
