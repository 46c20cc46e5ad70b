"""The processes that migrate a store to format 3 are killed and its server crashes, while 0.2 works on it."""

import random
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest
from local_postgres import LocalPostgres

from converge.coordination.task_manager import TaskManager
from converge.core.task import TaskState
from converge.extensions.storage.postgres import PostgresStore
from tests.e2e.conftest import wait_for
from tests.releases.conftest import install  # noqa: F401  # a fixture
from tests.storage_postgres.conftest import execute
from tests.stores.tallies import counted, fill_in_tags, recounted

KILLS = 12
STATEMENTS = 30  # a few less than the migration has
SUBMITTER = """
import select, sys
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.postgres import PostgresStore
tasks = TaskManager(PostgresStore(sys.argv[1], timeout_sec=120))
while not select.select([sys.stdin], [], [], 0.02)[0]:
    if tasks.progress().pending < 20:
        print(*tasks.submit_many(Task(constraints={"claim_ttl_sec": 0.6}) for _ in range(20)), flush=True)
"""
GATE = """
CREATE SEQUENCE countdown MINVALUE -1000000 MAXVALUE 1000 INCREMENT -1;
CREATE FUNCTION gate() RETURNS event_trigger LANGUAGE plpgsql AS $$
BEGIN
    IF nextval('public.countdown') <= 0 THEN
        PERFORM pg_advisory_xact_lock_shared(1);
    END IF;
END $$;
CREATE EVENT TRIGGER gate ON ddl_command_end EXECUTE FUNCTION gate()
"""
AT_THE_GATE = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND classid = 0 AND objid = 1 AND NOT granted"
FORMAT = "SELECT format FROM converge.meta"


@pytest.mark.soak
@pytest.mark.parametrize("seed", [1, 2])
def test_no_task_is_lost_or_done_twice_and_all_are_counted(install, tmp_path, seed):  # noqa: F811  # the fixture
    rng, (old_python, _) = random.Random(seed), install("5c3c734")
    log, submitted = tmp_path / "accepted", tmp_path / "submitted"
    log.touch()

    def start(*command, **how):
        process = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, **how))
        stack.callback(process.kill)
        return process

    def start_workers(python):
        return [start(python, Path(__file__).with_name("storm_worker.py"), server.url, log) for _ in range(2)]

    def wait_for_results():
        size = log.stat().st_size
        wait_for(lambda: log.stat().st_size > size + 500, "further results")

    def interrupt_migration(*, crashes, after_the_commit=False):
        with psycopg.connect(server.url, autocommit=True) as gate:
            gate.execute(f"SELECT pg_advisory_lock(1), setval('countdown', {rng.randint(1, STATEMENTS)})")
            migrating = start_workers(sys.executable)
            wait_for(lambda: execute(server, AT_THE_GATE), "the middle of the migration")
            if after_the_commit:
                gate.close()
                wait_for(lambda: execute(server, FORMAT) == [(3,)], "the end of the migration")
            if crashes:
                server.crash()
            for process in migrating:
                process.kill()
                assert process.wait() == -signal.SIGKILL, "it has not ended by an error"
        if crashes:
            server.start()
        if not after_the_commit:  # which ends the writes of the old processes
            wait_for_results()
        assert execute(server, FORMAT) == [(3 if after_the_commit else 2,)]

    with LocalPostgres(synchronous_commit="off", wal_writer_delay="10s") as server, ExitStack() as stack:
        output = stack.enter_context(submitted.open("w"))
        submitter = start(old_python, "-c", SUBMITTER, server.url, stdin=subprocess.PIPE, stdout=output)
        old = start_workers(old_python)
        wait_for_results()
        execute(server, GATE)
        for number in range(KILLS):
            interrupt_migration(crashes=number % 4 == 1)
        assert [process.poll() for process in (submitter, *old)] == [None] * 3
        submitter.stdin.close()
        assert submitter.wait() == 0
        interrupt_migration(crashes=seed % 2 == 1, after_the_commit=True)
        submitter = start(sys.executable, "-c", SUBMITTER, server.url, stdin=subprocess.PIPE, stdout=output)
        new = start_workers(sys.executable)
        wait_for(lambda: f"worker-{new[0].pid}/" in log.read_text(), "a result of a new worker")
        submitter.stdin.close()
        assert submitter.wait() == 0
        ids, store = submitted.read_text().split(), stack.enter_context(PostgresStore(server.url))
        tasks = TaskManager(store)
        wait_for(lambda: not tasks.open_among(ids), "the end of all tasks")
        assert [worker.poll() for worker in new] == [None] * 2
        results = {task.id: task.result for task in tasks.get_tasks(ids) if task.state is TaskState.COMPLETED}
        fill_in_tags(store)
        assert (counted(store), [*store.check()]) == (recounted(store), [])
        assert counted(store).total() == len(results) == len(ids)
    accepted = [line.split() for line in log.read_text().splitlines()]
    assert len({task_id for task_id, _ in accepted}) == len(accepted) >= len(ids) - 6  # killed before they could log
    assert [[task_id, results[task_id]] for task_id, _ in accepted] == accepted
