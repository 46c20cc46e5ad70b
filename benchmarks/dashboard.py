"""The dashboard: what each page and a search cost as the store grows, its memory, and what watching costs a worker.

`--tasks` is the size of the large store, which is compared with one of 10,000; `--keep FOLDER` reuses the stores.
The part `sqlite` runs only with `--only`.
"""

import argparse
import asyncio
import gc
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from urllib.parse import quote, urlsplit
lazy from collections.abc import Iterator, Sequence

from _figures import Figure, Measurement, compare, header, report, summary
from _incident import MATCHES, SEARCH, filled

from converge.app import App, tool
from converge.application import named_store
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.dashboard._pages import Pages
from converge.extensions.llm import ChatMessage, LLMAgent, Reply, ScriptedProvider, ToolCall, Usage
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView
lazy from converge.core.store import Store

PAGES = (
    "now",
    "tasks",
    "tasks?q=--name+mail",
    "task?id=5-5",
    "task?id=99-999",
    "agents",
    "approvals",
    "pools",
    "messages",
    "audit",
    "sessions",
    "start",
)
GROWING_PAGES = {  # each with a text that it must have
    "tasks": "All <small>",
    "task?id=turn-0": "Timeline",
    "agents": "Who works on what",
    "sessions": "Question 19",
    "session?name=ann": "20 turns",
}
FINDING_PAGES = {  # likewise; by these a person finds a task
    "now": "has expired",
    "tasks?sort=cost": "Research",
    "tasks?sort=duration": "ran</small>",
    "agent?name=scout": "look_up",
    "agent?name=order": "This page covers",
    "agent?name=nobody": "none of the latest",
    "start": "Last started",
}
SMALL = 10_000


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


def figures(tasks: TaskManager, link: str) -> Iterator[Figure | Measurement]:
    gc.freeze()  # what filling the store left in this process is not the dashboard's to collect
    began = time.process_time()
    Pages(tasks.store).render("now", {})
    yield Figure("processor s to load the store at the start", 0, 0, time.process_time() - began)
    seconds = {}
    for page in PAGES:
        tasks.submit(Task())  # so that nothing is served from a cache
        time.sleep(0.3)
        began = time.perf_counter()
        with events(link, page) as lines:
            next(lines)
        seconds[page] = time.perf_counter() - began
        yield Measurement(f"page {page}", 1000 * seconds[page])
    yield Figure("s of the slowest page", 0, 0, max(seconds.values()))
    delays = []
    with events(link, "now") as lines:
        for number in range(5):  # each comes just after an update, which is the worst moment
            began, name = time.perf_counter(), f"news-{number}"
            tasks.submit(Task(name, required_capabilities=[name]))
            next(line for line in lines if name.encode() in line)
            delays.append(time.perf_counter() - began)
    yield Figure("s from a write to its event, slowest of 5", 0, 0, max(delays))
    name = "a task while somebody watches, and while nobody does"
    yield compare(name, 5, lambda: work_while_watched(tasks, link), lambda: work(tasks))


@contextmanager
def serving(store: str) -> Iterator[tuple[int, str]]:
    """The process id and the link of a dashboard."""
    command = [sys.executable, "-m", "converge.cli", "dashboard", "--store", store, "--listen", "0"]
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as server,
    ):
        assert server.stdout
        try:
            yield server.pid, server.stdout.readline().split()[1]
        finally:
            server.terminate()


def page_after_a_write(store: Store, link: str, page: str, text: str) -> float:
    """Milliseconds until the page arrives with `text`."""
    store.put("benchmark:tick", time.time())  # so that nothing is served from a cache
    time.sleep(0.3)
    began = time.perf_counter()
    with events(link, page) as lines:
        while text.encode() not in (line := lines.readline()):
            if not line or line.startswith(b'data: {"error"'):
                raise RuntimeError(f"the page {page} did not come: {line!r}")
    return (time.perf_counter() - began) * 1000


def chat(store: Store) -> None:
    """Store a session of 20 turns, which are the latest tasks."""
    with closing(TaskManager(store)) as tasks:
        for number in range(20):
            turn = Task(f"turn-{number}", f"Question {number}", constraints={"session": "ann"})
            tasks.forget_work([turn.id])  # of an earlier run on a kept store
            tasks.claim("support", tasks.submit(turn))
            tasks.report("support", turn.id, f"**Answer** {number}")


def research(store: Store) -> None:
    """Have an agent spend money and call a tool in 100 tasks, and a schedule run."""
    app = App(store)
    has_ticked = asyncio.Event()

    @tool
    async def look_up() -> str:
        """Look something up."""
        return "found"

    def reply(messages: Sequence[ChatMessage]) -> Reply:
        calls = () if messages[-1].role == "tool" else (ToolCall("call", "look_up", {}),)
        return Reply("Done.", calls, Usage(input_tokens=1_000, output_tokens=100))

    budget = {"input_price": 3, "output_price": 15, "requests_per_minute": 10_000}
    scout = app.add("scout", LLMAgent, ScriptedProvider(reply), tools=[look_up], budget=budget, concurrency=10)

    @app.every(2)
    async def tick() -> None:
        has_ticked.set()

    async def run() -> None:
        async with app.workers():
            await asyncio.gather(*(scout.ask(f"Research {number}") for number in range(100)))
            has_ticked.clear()
            await has_ticked.wait()

    asyncio.run(run())


def list_needs(store: Store) -> float:
    """Milliseconds for the list of needs, with a new view."""
    began = time.perf_counter()
    if not StoreView(store, open_limit=1_000).needs():
        raise RuntimeError("an incident has no needs")
    return (time.perf_counter() - began) * 1000


def growth(kind: str, count: int, keep: Path | None, rounds: int) -> Iterator[Figure | Measurement]:
    with ExitStack() as stack:
        names = [stack.enter_context(filled(kind, size, keep)) for size in (count, SMALL)]
        stores = [stack.enter_context(named_store(name).open(create=False)) for name in names]
        for store in stores:
            research(store)
            chat(store)
        servers = [stack.enter_context(serving(name)) for name in names]

        def show(page: str, side: int) -> float:
            text = (GROWING_PAGES | FINDING_PAGES)[page]
            again = f"&again={time.time()}" if "sort=" in page else ""  # so that all tasks are measured anew
            return page_after_a_write(stores[side], servers[side][1], page + again, text)

        def search(side: int) -> float:
            page = f"tasks?q={quote(SEARCH)}&again={time.time()}"  # a new search, not the result of the last one
            return page_after_a_write(stores[side], servers[side][1], page, f"All <small>{MATCHES}<")

        large, small = (partial(list_needs, store) for store in stores)
        yield compare(f"{kind}: the list of needs, large / small", rounds, large, small)
        for page in FINDING_PAGES | GROWING_PAGES:
            yield compare(f"{kind}: {page}, large / small", rounds, partial(show, page, 0), partial(show, page, 1))
        yield compare(f"{kind}: indexed search, large / small", rounds, lambda: search(0), lambda: search(1))
        pid, link = servers[0]
        others = ("tasks?q=--name+export", "approvals", "pools", "messages", "audit")
        slowest_ms = max(page_after_a_write(stores[0], link, page, "<h1>") for page in others)
        yield Figure(f"{kind}: s of the slowest other page", 0, 0, slowest_ms / 1000)
        page_after_a_write(stores[0], link, "tasks?q=tenant%3Dacme", "All <small>")  # a scan of the backlog
        peak = int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024
        yield Figure(f"{kind}: peak memory in MB", 0, 0, peak)


def updates() -> Iterator[Figure | Measurement]:
    """On 100,000 tasks in SQLite, 10,000 of them open."""
    with tempfile.TemporaryDirectory() as folder, SQLiteStore(f"{folder}/tasks.db", "process") as store:
        fill(tasks := TaskManager(store))
        with serving(f"sqlite:{folder}/tasks.db") as (_, link):
            yield from figures(tasks, link)


def main() -> int:
    parts = ["sqlite", "postgres", "updates"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=parts, action="append")
    parser.add_argument("--tasks", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--keep", type=Path)
    options = parser.parse_args()
    print(header("ms"))
    shown = []
    for part in options.only or ["postgres", "updates"]:
        shown += report(
            "dashboard", updates() if part == "updates" else growth(part, options.tasks, options.keep, options.rounds)
        )
    return summary("dashboard", shown, tasks=options.tasks)


if __name__ == "__main__":
    sys.exit(main())
