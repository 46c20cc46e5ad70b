"""Functions as tasks and as agents: what is called comes back, fails with its reason, or is refused at the call."""

import asyncio
import errno
import functools as tools
import importlib
import math
import os
import pickle
import signal
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, cast
from uuid import uuid4
lazy from collections.abc import Callable, Coroutine, Iterable

import pytest

from converge.app import AnswerFailed, App, NotOpen, TaskFailed, TaskFunction, Worker
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.plain import Plain
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.app import functions, typed_functions
from tests.core.app.functions import app
from tests.core.app.typed_functions import Order, Part, Size, sort_parts
from tests.core.runtime.conftest import until
lazy from converge.core.store import Write

PATIENCE_SEC = 20.0


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_a_function_stays_a_function() -> None:
    assert functions.add(1, 2) == 3
    assert functions.pids.__doc__ is not None


@pytest.mark.quick
def test_run_returns_the_result_of_a_call_that_was_submitted_before() -> None:
    assert app.run(functions.add.submit(1, b=2)) == 3
    assert app.run(functions.add.submit(1)) == 11


def test_a_program_can_exit_while_its_app_runs(caplog: pytest.LogCaptureFixture) -> None:
    async def leave() -> None:
        sys.exit(3)

    with pytest.raises(SystemExit) as end:
        app.run(leave())
    assert (end.value.code, caplog.records) == (3, [])


def test_the_result_of_a_task_that_has_ended_can_be_read_after_the_run() -> None:
    async def submitted() -> Any:
        handle = functions.tree.submit(0)
        await handle
        return handle

    handle = app.run(submitted())
    assert (handle.result(), handle.status()) == (1, TaskState.COMPLETED)


@pytest.mark.quick
async def test_plain_functions_run_in_processes_that_import_their_module_once() -> None:
    async with app:
        found = await asyncio.gather(*(functions.pids.submit() for _ in range(6)))
    assert all(loaded_in == pid != os.getpid() for loaded_in, pid in found)


async def test_arguments_and_results_have_the_types_of_their_hints() -> None:
    part = Part("wheel", datetime.now(UTC), Size.LARGE)
    order = Order(id=uuid4(), price=Decimal("1.10"))
    async with typed_functions.app:
        assert await sort_parts.submit(order, [part], b"\xff") == {Size.LARGE: part}
        assert await sort_parts.submit(order, [], b"", where=Path("here")) == {}


def test_what_does_not_fit_is_refused_at_the_call_with_the_name_of_the_argument() -> None:
    add: Any = functions.add
    with pytest.raises(TypeError, match=r"^add\(\): the argument 'b' cannot be stored: Expected `int`, got `str`"):
        add.submit(1, "2")
    with pytest.raises(TypeError, match=r"^add\(\): missing a required argument: 'a'"):
        add.submit()

    @App(MemoryStore()).task
    def untyped(value):  # type: ignore[no-untyped-def]  # as beginners write
        return value

    with pytest.raises(TypeError, match=r"'value' cannot be stored: \$\.at: datetime.datetime is not plain data"):
        untyped.submit({"at": datetime.now(UTC)})


def test_a_hint_that_cannot_be_stored_is_refused_at_the_decorator() -> None:
    def listen(to: subprocess.Popen) -> None:  # type: ignore[type-arg]  # any class that is no data
        raise AssertionError(to)

    with pytest.raises(TypeError, match="the type of the parameter 'to' cannot be stored: Popen"):
        App().task(listen)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"retries": -1}, "retries must be an int of at least 0, not -1"),
        ({"retries": True}, "retries must be an int of at least 0, not True"),
        ({"retries": 1, "backoff": math.nan}, "backoff must be a finite number of seconds of at least 0, not nan"),
        ({"timeout": timedelta(0)}, "timeout must be a finite number of seconds of at least 0.1, not 0.0"),
        ({"timeout": "5"}, "timeout must be a finite number of seconds of at least 0.1, not '5'"),
        ({"concurrency": 0}, "concurrency must be an int of at least 1, not 0"),
    ],
)
def test_an_option_with_which_nothing_would_ever_run_is_refused_at_the_decorator(
    options: dict[str, Any], text: str
) -> None:
    def work() -> None: ...

    with pytest.raises(ValueError, match=f"^work: {text}$"):
        App().task(**options)(work)
    with pytest.raises(ValueError, match=f"^work: {text}$"):
        App().every(60, **options)(work)


def test_workers_that_stop_do_not_use_up_the_retries_of_a_function() -> None:
    mine = App()

    @mine.task(retries=1)
    def work() -> None: ...

    handle = work.submit()
    for _ in range(5):
        assert mine.tasks.claim("worker", handle.id)
        assert mine.tasks.release_claims("worker") == [handle.id]
    assert handle.status() is TaskState.PENDING
    handle.cancel()


def test_two_functions_of_one_name_are_refused() -> None:
    mine = App()

    def make() -> None:
        @mine.task
        def same() -> None: ...

    make()
    with pytest.raises(ValueError, match="this app already has 'same'"):
        make()


@pytest.mark.quick
async def test_a_failure_has_the_type_and_the_text_of_what_was_raised() -> None:
    async with app:
        for how, reason in [("boom", "ValueError: boom"), ("give up", "never"), ("exit", "exit code 3")]:
            with pytest.raises(TaskFailed, match=reason) as failed:
                await functions.fail.submit(how)
            assert failed.value.state is TaskState.FAILED


@pytest.mark.parametrize("function", [functions.fail, functions.fail_soon], ids=["plain", "coroutine"])
async def test_the_log_has_a_line_for_each_attempt_and_the_users_part_of_the_traceback_once(
    function: TaskFunction[Any, Any, None], caplog: pytest.LogCaptureFixture
) -> None:
    async with app:
        with pytest.raises(TaskFailed) as failed:
            await function.submit("boom")
    task = f"task {failed.value.task_id[:8]}, {function.name}, failed: ValueError: boom"
    first, last = caplog.records
    assert first.getMessage() == f"{function.name}: attempt 1 of 2 of {task}; again at once"
    assert last.getMessage() == f"{function.name}: attempt 2 of 2 of {task}"
    assert first.exc_text is None
    lines = str(last.exc_text).splitlines()
    assert (lines[0], lines[-1]) == ("Traceback (most recent call last):", "ValueError: boom")
    assert ["functions.py" in line for line in lines if line.startswith("  File")] == [True]


async def test_what_passes_through_several_agents_is_logged_in_full_by_the_first_alone(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with app:
        with pytest.raises(AnswerFailed, match=r"^clerk: task \w{8} failed: ValueError: boom$"):
            await functions.clerk.ask("boom")
    assert [record.exc_text is not None for record in caplog.records] == [False, True, False]
    assert caplog.records[-1].getMessage().startswith("clerk failed: task ")


async def test_a_function_can_put_its_task_back(tmp_path: Path) -> None:
    async with app:
        assert await functions.count_to_three.submit(tmp_path / "calls") == 3


@pytest.mark.guarantee("Work stops when its task")
async def test_a_caller_that_goes_away_ends_the_work(tmp_path: Path) -> None:
    async with app:
        plain, polite = functions.hang.submit(tmp_path), functions.hang_politely.submit(tmp_path)

        async def wait() -> None:
            await asyncio.gather(plain, polite)

        caller = asyncio.create_task(wait())
        await until(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())
        await until((tmp_path / "begun").exists)
        caller.cancel()
        await until((tmp_path / "cancelled").exists)
        await until(lambda: not is_alive(int((tmp_path / "pid").read_text())))
        assert (plain.status(), polite.status()) == (TaskState.CANCELLED, TaskState.CANCELLED)
        with pytest.raises(TaskFailed, match="nobody waits for it any more"):
            await plain


async def test_a_shielded_handle_outlives_its_caller(tmp_path: Path) -> None:
    async with app:
        handle = functions.hang_politely.submit(tmp_path)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.shield(handle), 0.01)
        await until((tmp_path / "begun").exists)
        assert handle.status() is TaskState.ASSIGNED
        handle.cancel()
        await until((tmp_path / "cancelled").exists)


async def test_in_an_event_loop_no_submission_or_cancellation_is_lost(tmp_path: Path) -> None:
    mine = App(SQLiteStore(tmp_path / "tasks.db"))

    @mine.task
    async def double(n: int) -> int:
        if n == 0:
            await asyncio.Event().wait()
        return 2 * n

    async with mine.workers():
        handles = [double.submit(n) for n in range(20)]
        handles[0].cancel()
        assert await asyncio.gather(*handles[1:]) == [*range(2, 40, 2)]
        left = double.submit(50)  # nobody waits for it
    assert handles[0].status() is TaskState.CANCELLED
    assert mine.tasks.get_task(left.id) is not None


def test_an_app_on_a_disk_can_be_run_again_and_again(tmp_path: Path) -> None:
    mine = App(SQLiteStore(tmp_path / "tasks.db"))

    @mine.task
    async def double(n: int) -> int:
        return 2 * n

    assert [mine.run(double.submit(n)) for n in range(3)] == [0, 2, 4]


async def test_an_app_can_be_opened_after_its_closing_was_cancelled(tmp_path: Path) -> None:
    class Slow(SQLiteStore):
        def compare_and_set(self, key, *args, **kwargs):
            if key.startswith("task:"):
                writing.set()
                disk.wait(PATIENCE_SEC)
            return super().compare_and_set(key, *args, **kwargs)

    writing, disk = threading.Event(), threading.Event()
    mine = App(Slow(tmp_path / "tasks.db"))

    @mine.task
    async def double(n: int) -> int:
        return 2 * n

    async def use() -> None:
        async with mine:
            double.submit(1)

    one = asyncio.create_task(use())
    await until(writing.is_set)
    one.cancel()
    disk.set()
    await asyncio.wait({one})
    assert one.cancelled()
    async with mine.workers():
        assert await double.submit(2) == 4


async def test_who_still_waits_when_the_app_is_closed_is_told_so(tmp_path: Path) -> None:
    mine = App(SQLiteStore(tmp_path / "tasks.db"))

    @mine.task
    def work() -> None: ...

    async with mine:  # without a worker
        handle = await asyncio.to_thread(work.submit)
        waiting = asyncio.ensure_future(handle)
        await asyncio.sleep(0)  # it begins to wait
    async with asyncio.timeout(PATIENCE_SEC):
        with pytest.raises(NotOpen, match=f"closed before task {handle.id} has ended; the task stays"):
            await waiting
    assert handle.status() is TaskState.PENDING


async def test_work_in_a_thread_can_wait_for_tasks_in_an_event_loop_of_its_own(tmp_path: Path) -> None:
    mine = App(SQLiteStore(tmp_path / "tasks.db"))

    @mine.task
    async def double(n: int) -> int:
        return 2 * n

    class Quadruple(Worker):
        def work(self, task: Task) -> int:
            async def twice(n: int) -> int:
                return await double.submit(await double.submit(n))

            return asyncio.run(twice(cast("int", task.inputs["n"])))

    quadruple = mine.add("quadruple", Quadruple)
    async with mine.workers():
        async with asyncio.timeout(PATIENCE_SEC):
            assert await asyncio.gather(*(quadruple.submit("", n=n) for n in range(3))) == [0, 4, 8]


async def test_a_function_that_no_process_can_import_runs_in_a_thread() -> None:
    mine = App()
    seen: list[str] = []

    @mine.task
    def note(what: str) -> None:
        seen.append(what)
        assert threading.current_thread() is not threading.main_thread()

    async with mine:
        await note.submit("here")
    assert seen == ["here"]


async def test_a_function_can_submit_others_and_wait_for_them() -> None:
    async with app:
        assert await functions.tree.submit(4) == 16


@pytest.mark.parametrize("store", ["memory", pytest.param("sqlite", marks=pytest.mark.soak)])
async def test_tasks_that_wait_for_tasks_of_the_same_functions_all_end_however_many_there_are(
    store: str, tmp_path: Path
) -> None:
    mine = App(MemoryStore() if store == "memory" else SQLiteStore(tmp_path / "tasks.db"))
    busy = most = 0

    @mine.task(concurrency=2)
    async def count(n: int) -> int:
        nonlocal busy, most
        busy += 1
        most = max(most, busy)
        await asyncio.sleep(0)
        busy -= 1
        return 0 if n == 0 else 1 + await count.submit(n - 1)

    @mine.task(concurrency=1)
    async def ping(n: int) -> int:
        return 0 if n == 0 else 1 + await pong.submit(n - 1)

    @mine.task(concurrency=1)
    async def pong(n: int) -> int:
        return 0 if n == 0 else 1 + await ping.submit(n - 1)

    async with mine.workers(), asyncio.timeout(PATIENCE_SEC):
        assert await asyncio.gather(*(count.submit(3) for _ in range(20))) == [3] * 20
        assert await asyncio.gather(*(ping.submit(4) for _ in range(3))) == [4] * 3
    assert most <= 2, "work that does not wait keeps to the limit"


@pytest.mark.quick
async def test_an_agent_answers_questions_and_says_why_it_cannot() -> None:
    async with app:
        assert await functions.clerk.ask("leaves") == "leaves: 4"
        with pytest.raises(AnswerFailed, match=r"^clerk: ValueError: no question"):
            await functions.clerk.ask("")


async def test_a_plain_agent_is_asked_one_question_after_the_other_and_remembers() -> None:
    async with app:
        assert sorted(await asyncio.gather(*(functions.counter.ask() for _ in range(5)))) == [1, 2, 3, 4, 5]


async def test_a_plain_agent_that_hangs_at_a_question_answers_the_next_one() -> None:
    mine, hanging = App(), threading.Event()

    @mine.agent(timeout=1)
    def expert(question: str) -> str:
        if question == "hard":
            hanging.wait(PATIENCE_SEC)
        return "yes"

    async with mine:
        with pytest.raises(TimeoutError):
            await expert.ask("hard")
        await asyncio.sleep(0.1)
        assert await expert.ask("easy") == "yes"
    hanging.set()


async def test_an_agent_of_any_class_is_given_tasks_by_its_name() -> None:
    class Greeter(Worker):
        def __init__(self, identity: Identity, greeting: str) -> None:
            super().__init__(identity)
            self.greeting = greeting

        async def work(self, task: Task) -> list[Plain]:
            return [self.greeting, task.objective, task.inputs["name"]]

    mine = App()
    greeter = mine.add("greeter", Greeter, greeting="Hello")
    async with mine:
        assert await greeter.submit("greet", name="Ada") == ["Hello", "greet", "Ada"]
        assert await greeter.ask("greet", name="Eve") == ["Hello", "greet", "Eve"]


async def test_a_plain_function_that_asks_is_told_to_be_a_coroutine() -> None:
    async with app:
        with pytest.raises(AnswerFailed, match=r"write `async def`, and `await clerk\.ask"):
            await functions.forgetful_agent.ask()
        with pytest.raises(TaskFailed, match=r"write `async def`, and `await clerk\.ask"):
            await functions.forgetful_task.submit()


async def test_where_nobody_would_do_a_task_an_error_says_what_to_write() -> None:
    handle = functions.add.submit(1, 2)
    for waiting in (handle, handle.stored()):
        with pytest.raises(NotOpen, match="write `async with app:` around this"):
            await waiting
    handle.cancel()
    with pytest.raises(NotOpen, match="write `async with app:` around this"):
        await functions.clerk.ask("x")


def test_waiting_for_what_nobody_does_is_an_error_that_says_what_to_do() -> None:
    handle = functions.add.submit(1, 2)
    with pytest.raises(NotOpen, match=r"Start it with `app.run\(...\)`, or use a store that processes share"):
        handle.result()
    handle.cancel()


def test_run_says_what_it_takes() -> None:
    with pytest.raises(TypeError, match=r"takes an awaitable, such as main\(\)"):
        app.run(3)  # type: ignore[call-overload]  # the mistake


async def test_run_in_an_event_loop_says_what_to_write() -> None:
    with pytest.raises(RuntimeError, match=r"write `async with app\.workers\(\):`, and await"):
        app.run(functions.clerk.ask("x"))


async def test_a_coroutine_function_with_a_plain_wrapper_is_one() -> None:
    def logged(function: Callable[[], Coroutine[Any, Any, int]]) -> Callable[[], Coroutine[Any, Any, int]]:
        return tools.wraps(function)(lambda: function())

    mine = App()

    @mine.task
    @logged
    async def seven() -> int:
        return 7

    async with mine:
        assert await seven.submit() == 7


def test_a_function_is_pickled_by_its_name() -> None:
    assert pickle.loads(pickle.dumps(functions.add)) is functions.add


PROGRAM = """
from converge.app import App

app = App()

@app.task
def add(a: int, b: int) -> int:
    return a + b

print(app.run(add.submit(1, 2)))
"""


def test_a_script_without_a_main_guard_works_and_says_so_in_one_line(tmp_path: Path) -> None:
    (tmp_path / "first.py").write_text(PROGRAM)
    ran = subprocess.run([sys.executable, "first.py"], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert ran.stdout == "3\n"
    assert ran.stderr.count("\n") == 1
    assert 'under `if __name__ == "__main__":`' in ran.stderr


@pytest.mark.soak
def test_run_without_an_argument_works_until_it_is_told_to_stop(tmp_path: Path) -> None:
    program = PROGRAM.replace("print(app.run(add.submit(1, 2)))", "app.run()")
    (tmp_path / "work.py").write_text(program)
    client = program.replace("app.run()", "print(add.submit(1, 2).result(30))")
    environ = {**os.environ, "CONVERGE_STORE": "sqlite:tasks.db"}
    with subprocess.Popen([sys.executable, "work.py"], cwd=tmp_path, env=environ) as worker:
        try:
            ran = subprocess.run(
                [sys.executable, "-c", client], cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=60
            )
            assert (ran.stdout, ran.stderr) == ("3\n", "")
        finally:
            worker.send_signal(signal.SIGTERM)
        assert worker.wait(PATIENCE_SEC) == 0


WAITING = """
import asyncio
import importlib
import os
from converge.app import App

app = App("sqlite:tasks.db")

@app.task
async def wait() -> None:
    print("begun", flush=True)
    await asyncio.Event().wait()

async def main() -> None:
    for handle in [wait.submit() for _ in range(3)]:
        await handle

if __name__ == "__main__":
    app.run(main())
"""


def test_ctrl_c_leaves_all_tasks_to_the_next_workers_and_says_so(tmp_path: Path) -> None:
    (tmp_path / "wait.py").write_text(WAITING)
    (tmp_path / "converge.toml").write_text("[run]\ngrace_sec = 0")
    command = [sys.executable, "wait.py"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as script:
        assert script.stdout is not None
        assert script.stdout.readline() == "begun\n"
        script.send_signal(signal.SIGINT)
        said = script.communicate(timeout=60)[1]
    assert said.endswith("tasks left in the store: 3; the next workers do them (`converge tasks`)\n")
    with SQLiteStore(tmp_path / "tasks.db") as store:
        assert [task.state for task in TaskManager(store).list_tasks()] == [TaskState.PENDING] * 3


@pytest.mark.soak
def test_loading_a_module_does_not_count_towards_the_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "slow_to_load.py").write_text(
        "import multiprocessing, os, time\n"
        "if os.getpid() != MAIN: time.sleep(1)  # a model\n"
        "def ask(n: int) -> int: return n\n"
        "def hang() -> None: time.sleep(60)\n".replace("MAIN", str(os.getpid()))
    )
    monkeypatch.syspath_prepend(tmp_path)
    module: Any = importlib.import_module("slow_to_load")
    mine = App()
    ask, hang = mine.task(timeout=0.5)(module.ask), mine.task(timeout=0.5)(module.hang)
    module.ask, module.hang = ask, hang  # as a decorator does
    assert mine.run(ask.submit(1)) == 1
    with pytest.raises(TaskFailed, match=r"timed out after 0\.5 s"):
        mine.run(hang.submit())


async def test_a_task_that_is_submitted_while_the_disk_is_full_is_stored_later(tmp_path: Path) -> None:
    class FullDisk(SQLiteStore):
        failures = 2

        def compare_and_set_many(self, writes: Iterable[Write]) -> list[int | None]:
            writes = [*writes]
            if self.failures and any(write.key.startswith("task:") for write in writes):
                self.failures -= 1
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return super().compare_and_set_many(writes)

    mine = App(FullDisk(tmp_path / "tasks.db"))

    @mine.task
    async def double(n: int) -> int:
        return 2 * n

    async with mine.workers():
        assert await double.submit(2) == 4
