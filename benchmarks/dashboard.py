"""The dashboard on 100,000 tasks in SQLite, 10,000 of them open: pages, updates, and what watching costs a worker."""

from __future__ import annotations

import gc
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPResponse
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from figures import Figure, compare, header, report, summary

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.dashboard._pages import Pages
from converge.extensions.storage.sqlite import SQLiteStore

if TYPE_CHECKING:
    from collections.abc import Iterator

PAGES = ("now", "tasks", "tasks?q=order", "task?id=5-5", "task?id=99-999", "agents", "approvals", "pools", "messages")


def fill(tasks: TaskManager) -> None:
    for batch in range(100):
        ids = tasks.submit_many(
            Task(
                f"{batch}-{number}",
                "mail",
                {"order": number},
                required_capabilities=["mail"],
                depends_on=[f"{batch - 1}-{number}"] if batch > 96 else [],
            )
            for number in range(1_000)
        )
        if batch < 90:
            tasks.claim_many("mailer", ids)
            for task_id in ids[:10]:
                tasks.fail_task(task_id, "SMTP is down")
            tasks.report_many("mailer", dict.fromkeys(ids[10:], "sent"))


@contextmanager
def events(link: str, page: str) -> Iterator[HTTPResponse]:
    url = urlsplit(link)
    connection = HTTPConnection(url.netloc)
    connection.request("GET", f"/events/{page}", headers={"Authorization": url.fragment.replace("key=", "Bearer ")})
    try:
        yield connection.getresponse()
    finally:
        connection.close()


def within_a_second(name: str, seconds: float) -> Figure:
    return Figure(name, seconds * 1000, 0, seconds, 1.0, at_most=True)


def work(tasks: TaskManager) -> float:
    """Milliseconds for a task, from its submission to its result."""
    began, count = time.perf_counter(), 3_000
    for _ in range(count):
        tasks.claim("worker", task_id := tasks.submit(Task()))
        tasks.report("worker", task_id, None)
    return (time.perf_counter() - began) * 1000 / count


def work_while_watched(tasks: TaskManager, link: str) -> float:
    with events(link, "now") as lines:
        next(lines)  # the socket has room for the few pages that follow
        return work(tasks)


def figures(tasks: TaskManager, link: str) -> Iterator[Figure]:
    gc.freeze()  # what filling the store left in this process is not the dashboard's to collect
    began = time.process_time()
    Pages(tasks.store).render("now", {})
    yield within_a_second("loading the store at the start, in processor time", time.process_time() - began)
    for page in PAGES:
        tasks.submit(Task())  # so that nothing is served from a cache
        time.sleep(0.3)
        began = time.perf_counter()
        with events(link, page) as lines:
            next(lines)
        yield within_a_second(f"page {page}", time.perf_counter() - began)
    delays = []
    with events(link, "now") as lines:
        for number in range(5):  # each comes just after an update, which is the worst moment
            began, name = time.perf_counter(), f"news-{number}"
            tasks.submit(Task(name, required_capabilities=[name]))
            next(line for line in lines if name.encode() in line)
            delays.append(time.perf_counter() - began)
    yield within_a_second("from a write to its event, slowest of 5", max(delays))
    name = "a task while somebody watches, and while nobody does"
    yield compare(name, 1.1, 5, lambda: work_while_watched(tasks, link), lambda: work(tasks), at_most=True)


def main() -> int:
    with tempfile.TemporaryDirectory() as folder, SQLiteStore(f"{folder}/tasks.db", "process") as store:
        fill(tasks := TaskManager(store))
        command = [sys.executable, "-m", "converge.cli", "dashboard", "--store", "sqlite:tasks.db", "--listen", "0"]
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as server:
            assert server.stdout
            try:
                print(header("ms"))
                return summary("dashboard", report(figures(tasks, server.stdout.readline().split()[1])))
            finally:
                server.terminate()


if __name__ == "__main__":
    sys.exit(main())
