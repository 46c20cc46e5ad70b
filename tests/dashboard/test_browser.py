"""The dashboard in Chromium, by keyboard alone. `benchmarks/dashboard.py` measures how fast it updates."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from converge.app import App
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.core.tools import tool
from converge.extensions.llm import Budget, LLMAgent
from converge.extensions.storage.sqlite import SQLiteStore
from tests.dashboard.board import KEYS, Board
from tests.dashboard.browser import CHROMIUM, Browser, chromium, wait_until
from tests.dashboard.scene import KEY, fill, serving
from tests.dashboard.shop import HOSTILE, open_shop
from tests.llm.agent.conftest import Model, calls

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="chromium not found; on Debian: apt install chromium")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser
        assert browser.exceptions == []


@pytest.fixture
def tasks(browser: Browser) -> Iterator[TaskManager]:
    """The tasks of the scene, which the browser is showing."""
    tasks = TaskManager()
    fill(tasks.store)
    with serving(tasks.store) as url:
        browser.open(url)
        browser.see("The key is missing or wrong.")
        browser.open(f"{url}#key={KEY}")
        browser.see("5 things need you")
        assert KEY not in browser.evaluate("location.href")
        yield tasks


def test_a_person_approves_releases_retries_finds_and_cancels(browser: Browser, tasks: TaskManager) -> None:
    browser.press("j\r")
    browser.see("'euros': 4200", "pre")
    browser.press("jachecked\r")
    browser.see("Approved by carol: checked.")
    assert [each.state for each in Approvals(tasks.store).all()] == ["approved"]

    browser.press("1")
    browser.see("4 things need you")
    browser.press("jl\r")
    browser.see("3 things need you")
    assert tasks.history("summary")[-1].reason == "released by carol"

    browser.press("jjj")
    tasks.submit(Task("newcomer", required_capabilities=["sing"]))
    browser.see("Nobody offers sing.")
    browser.see("SMTP is down", ".row:focus")  # although a row has appeared above it
    browser.press("r")
    browser.see("Retried 3.")
    assert tasks.list_dead() == []

    browser.press("/")
    browser.see("Tasks", "h1")
    browser.press("editt")
    browser.see("All 1\n", ".filters")
    browser.press("\r\r")
    browser.see("poster", "h1")
    browser.press("jcnot yet\x1b")
    wait_until(lambda: browser.text(".row:focus"))
    browser.press("ca typo\r")
    browser.see("Cancelled by carol", ".why")
    assert tasks.history("poster")[-1].reason == "cancelled by carol: a typo"


def test_hostile_names_stay_text_and_fit_on_a_phone(browser: Browser, tasks: TaskManager) -> None:
    name = """'"></title></svg><img src=x onerror="window.owned=1">&id=#/../{{7*7}}""" + "W" * 80
    browser.emulate(360, 640, "dark")
    tasks.submit(
        Task(name, name, {name: name}, required_capabilities=[name], pool_id=name, depends_on=["book:outline"])
    )
    tasks.claim(name, name)
    tasks.fail_task(name, name)
    for keys, selector in (("", ".rows"), ("jjjjjj\r", ".why")):
        browser.press(keys)
        browser.see(f"Failed: {name}", selector)
        assert browser.evaluate("document.querySelectorAll('img, image, [onerror]').length") == 0
        assert browser.evaluate("document.documentElement.scrollWidth") <= 360
    browser.press("jr")
    browser.see(f"retried as {name}~2")
    browser.evaluate("document.body.append(Object.assign(document.createElement('script'), {text: 'window.owned=1'}))")
    assert browser.evaluate("window.owned") is None


@pytest.mark.soak
async def test_a_person_follows_the_tree_to_a_step_and_approves_it(browser: Browser) -> None:
    def follow(url: str, task_id: str) -> None:
        browser.emulate(360, 640, "light")
        browser.open(f"{url}#key={KEY}")
        browser.see("1 thing needs you")
        browser.open(f"{url}#/task?id={task_id}")
        browser.see("which waits for your approval of pay(euros=40", ".why")
        browser.click("[data-kind=subtask][data-depth='1'] summary")
        browser.see("refund(euros=40)", ".spans [open]")
        browser.click(".spans [open] a")
        browser.see("order(number=7)", "[data-key=parent]")
        browser.click(".spans .failed summary")
        for part in ("timeline", "progress"):
            browser.see(HOSTILE[:18], f"[data-key={part}]")
        assert browser.evaluate("document.querySelectorAll('img, [onerror]').length") == 0
        assert browser.evaluate("document.documentElement.scrollWidth") <= 360
        browser.click(".awaited a")
        browser.see("needs approval for pay(euros=40", "article")
        browser.press("ja\r")
        browser.see("Approved by carol")
        browser.open(f"{url}#/task?id={task_id}")
        browser.see("order", "[data-kind=subtask].ended")
        assert "on attempt" not in browser.text()

    store = TaskManager().store
    with serving(store) as url:
        async with open_shop(store) as ids:
            await asyncio.to_thread(follow, url, ids["day()"])


@pytest.mark.soak
async def test_a_person_approves_a_refund_beside_the_request(browser: Browser) -> None:
    @tool
    async def refund(euros: int) -> str:
        return "paid"

    class Desk(LLMAgent):
        needs_approval = ("InvokeTool:refund",)

    app, model = App(TaskManager().store), Model(calls(("refund", {"euros": 40})), HOSTILE)
    desk = app.add("desk", Desk, model, tools=[refund], budget=Budget(input_price=1000, output_price=0))

    def follow(url: str, task_id: str) -> None:
        browser.open(f"{url}#key={KEY}")
        browser.see("1 thing needs you")
        browser.open(f"{url}#/task?id={task_id}")
        browser.see("Needs your approval: refund(euros=40)", ".awaited")
        browser.click("[data-kind=model] summary")
        browser.see(HOSTILE[:18], ".spans [open]")
        browser.press("jja\r")
        browser.click("[data-kind=approval] summary")
        browser.see("carol", "[data-kind=approval]")
        browser.see("2 model calls · 150 tokens in · 15 out · cost 0.1500", "[data-key=usage]")
        assert browser.evaluate("document.querySelectorAll('img, [onerror]').length") == 0

    with serving(app.tasks.store) as url:
        async with app.workers():
            await asyncio.to_thread(follow, url, desk.submit(HOSTILE).id)


def test_a_deploy_is_not_drawn_as_a_failure(browser: Browser) -> None:
    tasks = TaskManager()
    tasks.claim("deployed", tasks.submit(Task("t")))
    tasks.release_claims("deployed")
    with serving(tasks.store) as url:
        browser.open(f"{url}#key={KEY}")
        browser.see("need")
        browser.press("3")
        browser.see("deployed", ".timeline")
        assert browser.evaluate("[...document.querySelectorAll('.lane rect')].map(bar => bar.classList[0])") == [
            "ended"
        ]
        browser.open(f"{url}#/task?id=t")
        browser.see("attempt 1 stopped", ".spans")
        browser.see("Stopped · deployed", "[data-key=history]")


CONFIG = """
store = { use = "sqlite", path = "tasks.db" }
plugins = { hooks = ["replay"] }
agents = [{ class = "greeter:Greeter" }]
"""
GREETER = """
from converge.core.agent import Agent
from converge.core.decisions import ClaimTask, ReportTask, SendMessage
from converge.core.message import Message

class Greeter(Agent):
    def decide(self, messages, tasks):
        for task in tasks:
            hello = SendMessage(Message(payload={"hello": task.id}))
            return [hello, ReportTask(task.id, None)] if task.assigned_to else [ClaimTask(task.id)]
        return []
"""


@contextmanager
def run(folder: Path, address: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """`converge run` with a dashboard, and the link that it prints. At the end it is killed."""
    command = [sys.executable, "-m", "converge.cli", "run", "--set", f"run.dashboard={address}"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CONVERGE_")}
    with subprocess.Popen(command, cwd=folder, env=environment, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr
        try:
            line = next(line for line in process.stderr if ": running on" not in line)
            assert line.startswith("Dashboard: http://127.0.0.1:")
            yield process, line.split()[1]
        finally:
            process.kill()
        assert "Traceback" not in process.stderr.read()  # returns once the dashboard has ended, too


@pytest.mark.soak
def test_an_open_page_survives_a_restart_of_the_run_and_misses_nothing(browser: Browser, tmp_path: Path) -> None:
    (tmp_path / "converge.toml").write_text(CONFIG)
    (tmp_path / "greeter.py").write_text(GREETER)
    with run(tmp_path, "127.0.0.1:0") as (_, link):
        browser.open(link)
        browser.see("1 agent")
        browser.press("2")
        browser.see("No tasks found.")
    assert (tmp_path / ".converge/dashboard.key").stat().st_mode & 0o777 == 0o600
    browser.see("Not connected")
    with SQLiteStore(tmp_path / "tasks.db") as store:
        TaskManager(store).submit(Task("meanwhile"))
    with run(tmp_path, urlsplit(link).netloc) as (process, _):
        browser.see("greeter completed it")
        assert browser.text("#problem") == ""
        browser.press("6")
        browser.see('{"hello": "meanwhile"}')
        process.terminate()
        assert process.wait() == 130


@pytest.mark.soak
def test_members_ballots_and_auctions_are_shown_by_name(browser: Browser) -> None:
    board = Board(TaskManager().store)
    board.pools.get_pool("board").trust_model.update_trust(KEYS["counsel"], 0.25)
    board.ballot("Release?", counsel="veto", security="yes", style=ValueError("<img src=x>" + "W" * 80))
    board.auction("lamp", counsel=7, security=4, style=2)
    board.auction("desk", counsel=987.25)
    board.ballot("Hire?", board.running_task("decide"), security="no")
    browser.emulate(360, 640, "light")
    with serving(board.store) as url:
        browser.open(f"{url}#key={KEY}")
        browser.see("Open ballots and auctions: 2")
        browser.press("5")
        for text in ("c1c1c1c1 on north · holds the seat", "c2c2c2c2 on south", "trust 0.75"):
            browser.see(text, ".member")
        browser.see("No decision: counsel voted 'veto'.", '[data-key="Release?"]')
        browser.see("style failed: <img src=x>", '[data-key="Release?"]')
        browser.see("security voted no\nstyle awaited", '[data-key="Hire?"]')
        browser.see("Won by counsel for 4.", '[data-key="lamp"]')
        browser.see("counsel bid\n", '[data-key="desk"]')
        assert "987.25" not in browser.evaluate("document.body.innerHTML")
        assert browser.evaluate("document.documentElement.scrollWidth") <= 360

        board.stop("west")
        board.pools.change_pool({"id": "board", "governance": {"use": "dictatorial", "leader_id": "style"}})
        browser.see("Problem: its governance names style, which is not running.", ".pool")
        browser.open(f"{url}#/task?id=decide")
        browser.see("Waits for the votes of style (not running) and counsel in the pool board until", ".why")
