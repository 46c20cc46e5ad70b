"""Workers are killed and the server crashes or fails over, all through the work."""

import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from local_postgres import LocalPostgres

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task, TaskState
from converge.extensions.storage.postgres import PostgresStore
from tests.e2e.conftest import wait_for
from tests.storage_postgres.conftest import execute


@pytest.mark.guarantee("On PostgreSQL, no task is")
@pytest.mark.parametrize(("kills", "crashes"), [(8, 2), pytest.param(200, 20, marks=pytest.mark.soak)])
def test_no_task_is_lost_or_done_twice(
    server: LocalPostgres, url: str, tmp_path: Path, kills: int, crashes: int
) -> None:
    def crash(number: int) -> None:
        if number % (kills // crashes) == 2:
            server.crash()
            server.start()

    check_storm(url, tmp_path, kills, crash)


@pytest.mark.soak
def test_no_task_is_lost_or_done_twice_in_a_failover(primary, standby, tmp_path):
    def fail_over(number):
        if number == 10:
            primary.crash()
            execute(standby, "SELECT pg_promote()")

    check_storm(f"postgresql://postgres@127.0.0.1:{primary.port},127.0.0.1:{standby.port}/", tmp_path, 20, fail_over)


def check_storm(url: str, tmp_path: Path, kills: int, disturb: Callable[[int], None]) -> None:
    log = tmp_path / "accepted"
    log.touch()
    command = [sys.executable, str(Path(__file__).with_name("storm_worker.py")), url, str(log)]
    with PostgresStore(url) as store:
        tasks, ids = TaskManager(store), list[str]()
        workers = [subprocess.Popen(command) for _ in range(3)]
        try:
            for number in range(kills):
                ids += tasks.submit_many(Task(constraints={"claim_ttl_sec": 0.6}) for _ in range(10))
                wait_for(lambda: tasks.progress().pending < 7, "the middle of these tasks")
                disturb(number)
                workers[0].kill()
                assert workers.pop(0).wait() == -signal.SIGKILL, "it has not ended by an error"
                workers.append(subprocess.Popen(command))
            wait_for(lambda: not tasks.open_among(ids), "the end of all tasks")
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()
        results = {task.id: task.result for task in tasks.get_tasks(ids) if task.state is TaskState.COMPLETED}
    assert len(results) == 10 * kills
    accepted = [line.split() for line in log.read_text().splitlines()]
    assert len({task_id for task_id, _ in accepted}) == len(accepted) >= len(ids) - kills - len(workers)
    assert [[task_id, results[task_id]] for task_id, _ in accepted] == accepted
