"""Does tasks until it is killed, and logs each report that the store has accepted."""

import os
import sys
import time
from contextlib import suppress

from converge.coordination.errors import ClaimLost
from converge.coordination.task_manager import TaskManager
from converge.core.errors import StoreUnavailable
from converge.extensions.storage.postgres import PostgresStore


def work(url: str, log: str) -> None:
    accepted, agent = os.open(log, os.O_WRONLY | os.O_APPEND), f"worker-{os.getpid()}"
    while True:
        with suppress(StoreUnavailable):
            tasks = TaskManager(PostgresStore(url, timeout_sec=120))
            break
        time.sleep(0.02)
    while True:
        tasks.release_expired_claims()
        claims = [tasks.claim(agent, task.id) for task in tasks.list_pending_tasks_for_agent(agent, limit=1)]
        time.sleep(0.01)
        for claim in (claim for claim in claims if claim):
            with suppress(ClaimLost):
                tasks.report(agent, claim.task_id, result := f"{agent}/{claim.attempt}")
                os.write(accepted, f"{claim.task_id} {result}\n".encode())


if __name__ == "__main__":
    work(*sys.argv[1:])
