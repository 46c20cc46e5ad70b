"""What a caller learns of a task's error, and the deadline of a call."""

import asyncio
import pickle
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta

import pytest

from converge.app import App, TaskFailed, Worker
from converge.core.agent import Agent
from converge.core.decisions import ClaimTask, FailTask
from converge.core.task import Task
from converge.testing.simulation import run_in_virtual_time
from tests.core.app import failing


async def failure_of(handle):
    with pytest.raises(TaskFailed) as caught:
        await handle
    return pickle.loads(pickle.dumps(caught.value))


def test_a_caller_can_test_the_type_of_the_error():
    async def main():
        for function in (failing.in_process, failing.in_thread, failing.in_group, failing.in_subtask):
            failure = await failure_of(function.submit())
            assert failure.raised(failing.Declined)
            assert failure.raised((OSError, LookupError))
            assert not failure.raised((KeyError, TimeoutError))
        assert (await failure_of(failing.in_process.submit(True))).raised(failing.NoStock)
        assert (await failure_of(failing.too_slow.submit())).raised(TimeoutError)
        (cancelled := failing.too_slow.submit()).cancel()
        assert not (await failure_of(cancelled)).raised(BaseException)
        with pytest.raises(TypeError, match="takes an exception class or a tuple of them, not 'Declined'"):
            failure.raised("Declined")

    failing.app.run(main())


@pytest.mark.soak
def test_an_error_of_a_script_is_the_same_when_the_script_is_imported(tmp_path):
    (tmp_path / "shop.py").write_text("""
from converge.app import App, TaskFailed
app = App()

class Declined(Exception): ...

@app.task
def pay() -> None:
    raise Declined

async def main():
    try:
        await pay.submit()
    except TaskFailed as failure:
        import shop
        print(failure.raised(Declined), failure.raised(shop.Declined))

if __name__ == "__main__":
    app.run(main())
""")
    done = subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout == "True True\n"


def test_an_agent_that_fails_a_task_by_a_decision_can_name_the_types_of_the_error():
    class Clerk(Agent):
        def decide(self, messages, tasks):
            return [
                FailTask(task.id, "no such order", retry=False, error_types=[KeyError])
                if task.assigned_to
                else ClaimTask(task.id)
                for task in tasks
            ]

    app = App()
    clerk = app.add("clerk", Clerk)

    async def main():
        failure = await failure_of(clerk.submit("Find order 7."))
        assert failure.raised(KeyError)
        assert not failure.raised((LookupError, ValueError))

    app.run(main())


def test_the_types_of_a_worker_are_stored_with_its_last_failure_only():
    app, seen = App(), []

    class Payer(Worker):
        capabilities = ("pay",)

        async def work(self, task):
            seen.append(task._error_types)
            raise KeyError if task.attempt == 1 else ValueError

    app.add("payer", Payer)

    async def main():
        task_id = app.tasks.submit(Task(required_capabilities=["pay"], constraints={"max_retries": 1}))
        assert (await app.tasks.wait_async(task_id))._error_types == ["builtins.ValueError", "builtins.Exception"]
        assert seen == [[], []]

    app.run(main())


def test_a_deadline_cancels_running_work_and_a_repeated_call_keeps_the_first():
    app, stopped = App(), []

    @app.task(retries=3)
    async def slow() -> None:
        try:
            await asyncio.sleep(3_600)
        finally:
            stopped.append(time.time())

    async def main():
        async with app:
            began = time.time()
            first = slow.options(key="k", deadline=timedelta(seconds=20)).submit()
            await asyncio.sleep(5)
            second = slow.options(key="k", deadline=datetime.now(UTC) + timedelta(days=1)).submit()
            assert (await failure_of(first)).raised(TimeoutError)
            assert "did not finish by its deadline" in (await failure_of(second)).reason
            assert "before it was submitted" in (await failure_of(slow.options(deadline=-1).submit())).reason
            assert len(stopped) == 1
            assert 20 <= stopped[0] - began < 23

    run_in_virtual_time(main())


@pytest.mark.parametrize(
    ("deadline", "text"),
    [
        (datetime(2030, 1, 1), "needs a time zone"),  # noqa: DTZ001  # that is the mistake
        (1.8e9, "counts from now"),
        ("tomorrow", "unless it is a datetime, must be a finite number"),
    ],
)
def test_an_unclear_deadline_is_refused(deadline, text):
    with pytest.raises(ValueError, match=text):
        failing.too_slow.options(deadline=deadline)
