"""`make screenshots`: the pictures of docs/dashboard.md, from a store with 20,000 tasks."""

import asyncio
import base64
import random
import sys
import tempfile
from pathlib import Path

from converge.coordination._tasks.counts.function_stats import Figures
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from tests.dashboard.browser import chromium
from tests.dashboard.company import open_company
from tests.dashboard.scene import KEY, Past, serving

SHOTS = [  # file, page, its heading, the part to show, what to open, width, colour scheme
    ("now", "now", "need you", "main", None, 1040, "light"),
    ("task", "task?id={failed}", "order", "[data-key=timeline]", "[data-kind=model] summary", 1040, "dark"),
    ("chat", "session?name=ann", "ann", "main", None, 860, "light"),
    ("agent", "agent?name=billing", "billing", "[data-key=cost]", None, 860, "light"),
    ("map", "agents", "Agents", "[data-key=map]", None, 860, "light"),
    ("approvals", "approvals", "Approvals", "main", None, 390, "light"),
]


def fill_last_hour(store: SQLiteStore) -> None:
    """Twenty functions have run. Mail has been failing for a quarter of an hour, and thumbnails have no worker."""
    clock, dice = Past(), random.Random(1)
    tasks, figures = TaskManager(store, clock=clock), Figures(store, clock)
    things = ("invoice", "mail", "report", "image", "stock")
    names = [f"{verb}_{thing}" for verb in ("send", "sync", "export", "check") for thing in things]

    def submit(name: str, count: int) -> list[str]:
        return tasks.submit_many(Task(None, name, {"order": n}, required_capabilities=[name]) for n in range(count))

    for minutes in range(60, 0, -1):
        clock.ago = 60 * minutes
        for name in ["send_mail", *dice.sample(names, 3)]:
            tasks.claim_many("worker", ids := submit(name, dice.randrange(60, 110)))
            failing = dice.randrange(15, 30) if name == "send_mail" and minutes < 15 else 0
            for task_id in ids[:failing]:
                tasks.fail_task(task_id, "ConnectionError: the mail server refused the connection")
            tasks.report_many("worker", dict.fromkeys(ids[failing:], "ok"))
        submit("thumbnail", 40 if minutes < 20 else 0)
        figures.keep()


def take(url: str, ids: dict[str, str], folder: Path) -> None:
    with chromium() as browser:
        browser.open(f"{url}#key={KEY}")
        browser.see("need you")
        for name, page, heading, part, opened, width, scheme in SHOTS:
            browser.emulate(width, 400, scheme)
            browser.open(f"{url}#/{page.format(**ids)}")
            browser.see(heading, "h1")
            if opened:
                browser.click(opened)
            bottom = browser.evaluate(f"document.querySelector({part!r}).getBoundingClientRect().bottom + scrollY")
            browser.emulate(width, int(bottom) + 16, scheme)
            browser.evaluate("scrollTo(0, 0)")
            picture = base64.b64decode(browser.call("Page.captureScreenshot")["data"])
            (folder / f"dashboard-{name}.png").write_bytes(picture)


async def main(folder: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch, SQLiteStore(f"{scratch}/tasks.db", "process") as store:
        fill_last_hour(store)
        async with open_company(store, pace=0.15) as ids:
            with serving(store, allow_submit=True) as url:
                await asyncio.to_thread(take, url, ids, folder)


if __name__ == "__main__":
    Path(sys.argv[1]).mkdir(exist_ok=True)
    asyncio.run(main(Path(sys.argv[1])))
