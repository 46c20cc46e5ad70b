"""`converge check` names the workflows that would not fit, and the other commands show those that wait."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest
from local_postgres import LocalPostgres

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from tests.dashboard.reading import ask
from tests.dashboard.scene import serving
from tests.docs.reader import eventually

JOBS = """
from converge.app import App, Member, Worker, current_journal, emit, receive

app = App()
board, news = app.pool("board", governance="democratic"), app.topic("news", str)

class Voter(Member):
    def vote(self, question, options):
        return options[0]

board.add(app.add("ann", Voter))

@app.agent
async def advise(trip: str) -> str:
    return "go"

@app.task
async def print_map(trip: str) -> str:
    return trip * 10_000

@app.step
async def book_hotel(trip: str) -> None:
    with open("effects", "a") as file:
        print(trip, file=file)

@app.workflow
async def book(trip: str) -> None:
    print("a line of the workflow")
    await emit("begun")
    await board.vote(trip, ["yes", "no"])
    await advise.ask(trip)
    await news.publish(trip)
    await print_map.submit(trip)
    if trip == "rome":
        await book_hotel(trip)
    await receive("confirm")

class Cart(Worker):
    durable = True

    async def work(self, task):
        await current_journal().save_session([await current_journal().load_session()])
        await receive("confirm")

app.add("cart", Cart)
"""


class Project:
    def __init__(self, folder, store):
        self.folder, self.env = folder, os.environ | {"CONVERGE_STORE": store}
        (folder / "jobs.py").write_text(JOBS)
        (folder / "renamed.py").write_text(JOBS.replace("book_hotel", "reserve_hotel"))

    def __call__(self, *arguments):
        command = [Path(sys.executable).with_name("converge"), *arguments]
        return subprocess.run(command, cwd=self.folder, env=self.env, capture_output=True, text=True, check=False)

    @contextmanager
    def running(self, program):
        command = [Path(sys.executable).with_name("converge"), "run", program]
        with subprocess.Popen(command, cwd=self.folder, env=self.env, stdout=subprocess.DEVNULL) as worker:
            try:
                yield
            finally:
                worker.terminate()

    def leave_three_waiting(self):
        submit = """
import time, jobs
tasks = [jobs.book.options(key=trip).submit(trip) for trip in ("rome", "oslo")]
tasks.append(jobs.app.agents["cart"].options(session="ann").submit("tea"))
while not all("confirm" in (jobs.app.tasks.history(task.id)[-1].reason or "") for task in tasks):
    time.sleep(0.05)
print(tasks[0].id)
"""
        with self.running("jobs.py"):
            found = subprocess.check_output([sys.executable, "-c", submit], cwd=self.folder, env=self.env, timeout=60)
        return found.decode().strip()


@pytest.fixture(scope="module")
def waiting(tmp_path_factory):
    folder = tmp_path_factory.mktemp("check")
    project = Project(folder, f"sqlite:{folder}/jobs.db")
    project.rome = project.leave_three_waiting()
    return project


def versions(project):
    with SQLiteStore(project.folder / "jobs.db") as store:
        return store.versions_of(store.list(""))


def test_it_names_the_misfits_runs_no_step_and_writes_nothing(waiting):
    before = versions(waiting)
    same, renamed = waiting("check", "jobs.py"), waiting("check", "renamed.py", "--json", "--progress")
    assert (same.returncode, same.stdout) == (0, "0 of 3 open workflows do not fit this code\n")
    misfit = "this code calls reserve_hotel where the task had called book_hotel"
    task = {"id": waiting.rome, "name": "book", "title": "book(trip='rome')", "misfit": misfit}
    assert (renamed.returncode, json.loads(renamed.stdout)) == (1, {"checked": 3, "misfits": [task]})
    assert "3/3" in renamed.stderr
    assert (versions(waiting), (waiting.folder / "effects").read_text()) == (before, "rome\n")


def test_a_program_that_has_checked_itself_can_still_submit(waiting, tmp_path):
    store = f"sqlite:{tmp_path}/copy.db"
    assert waiting("store", "copy", f"sqlite:{waiting.folder}/jobs.db", store).returncode == 0
    code = """
import asyncio, jobs
from converge.app import check_workflows
async def count():
    return len([task async for task in check_workflows("jobs.py")])
print(asyncio.run(count()), jobs.book.submit("bern").status().value)
"""
    env = waiting.env | {"CONVERGE_STORE": store}
    printed = subprocess.check_output([sys.executable, "-c", code], cwd=waiting.folder, env=env, text=True)
    assert printed.endswith("3 pending\n")


def test_several_processes_give_the_same_report(waiting, tmp_path):
    store = f"sqlite:{tmp_path}/many.db"
    assert waiting("store", "copy", f"sqlite:{waiting.folder}/jobs.db", store).returncode == 0
    with SQLiteStore(tmp_path / "many.db") as opened:
        TaskManager(opened).submit_many(
            [Task(None, "book", {"trip": "bern"}, required_capabilities=["book"]) for _ in range(2_000)]
        )
    one, two = (waiting("check", "renamed.py", "--store", store, "--processes", count).stdout for count in "12")
    assert one == two
    assert two.endswith("called book_hotel\n1 of 2,003 open workflows does not fit this code\n")


def test_a_workflow_without_its_function_does_not_fit_unless_only_others_are_checked(waiting):
    (waiting.folder / "without.py").write_text(JOBS.replace("def book(", "def plan("))
    assert waiting("check", "without.py").stdout.count("this program has no workflow book") == 2
    assert waiting("check", "without.py", "--only", "cart").returncode == 0
    wrong = waiting("check", "jobs.py", "--only", "boook")
    assert (wrong.returncode, "Did you mean 'book'?" in wrong.stderr) == (2, True)


PAYOUTS = """
from dataclasses import dataclass
from converge.app import App

app = App()

@dataclass
class Payout:
    euros: int
    # added

@app.task
def pay(first: Payout, second: Payout | None = None) -> None: ...

@app.workflow
async def plan(payout: Payout) -> None: ...
"""


def test_it_names_each_argument_that_does_not_fit_in_tasks_that_have_not_begun(tmp_path):
    project = Project(tmp_path, f"sqlite:{tmp_path}/jobs.db")
    (tmp_path / "old.py").write_text(PAYOUTS)
    (tmp_path / "new.py").write_text(PAYOUTS.replace("# added", "currency: str"))
    submit = "from old import *; pay.submit(Payout(1), Payout(2)); plan.submit(Payout(3))"
    subprocess.run([sys.executable, "-c", submit], cwd=tmp_path, env=project.env, check=True)

    same, changed = project("check", "old.py"), project("check", "new.py")
    assert (same.returncode, same.stdout) == (0, "0 of 1 open workflow do not fit this code\n")
    workflow, workflows, task, tasks = changed.stdout.splitlines()
    assert "plan(): the argument 'payout' does not fit: Payout.currency: " in workflow
    assert task.count("does not fit: Payout.currency: ") == 2
    assert (changed.returncode, workflows) == (1, "1 of 1 open workflow does not fit this code")
    assert tasks.startswith("1 other open task would fail with this code; ")

    (tmp_path / "renamed.py").write_text(PAYOUTS.replace("euros: int", "amount: int = 0"))
    assert project("check", "renamed.py").stdout.count("Payout.euros is gone and amount is new") == 3

    report = json.loads(project("check", "new.py", "--only", "pay", "--json").stdout)
    assert (report["checked"], [misfit["function"] for misfit in report["misfits"]]) == (0, ["pay"])


OFFICE = """
from converge.app import App, Worker

app = App()
news = app.topic("news", str)

@app.task
async def remind(to: str) -> None: ...

@app.workflow
async def plan(trip: str) -> None: ...

@app.task(by="guests")
async def translate(text: str) -> str: ...

@news.subscribe(each="deployment")
async def archive(event: str) -> None: ...

class Reviewer(Worker):
    capabilities = ["review"]

    async def work(self, task): ...

app.pool("board").add(app.add("ann", Reviewer))
"""


def test_it_names_each_open_task_whose_function_is_gone(tmp_path):
    project = Project(tmp_path, f"sqlite:{tmp_path}/jobs.db")
    (tmp_path / "old.py").write_text(OFFICE)
    renamed = (
        OFFICE.replace("def remind", "def nudge").replace("def plan", "def book").replace("def archive", "def keep")
    )
    (tmp_path / "new.py").write_text(renamed.replace('"review"', '"judge"'))
    submit = (
        "from old import *; remind.options(delay=86_400).submit('bob'); plan.submit('rome'); translate.submit('hi')"
    )
    subprocess.run([sys.executable, "-c", submit], cwd=tmp_path, env=project.env, check=True)
    with SQLiteStore(tmp_path / "jobs.db") as store:
        tasks = TaskManager(store)
        tasks.submit(Task(required_capabilities=["news/archive"], inputs={"event": "rain"}))
        for required in (["review"], ["ann"], ["seat:ann"], ["guest:acme"], []):
            tasks.submit(Task(required_capabilities=required))

    same, changed = project("check", "old.py"), project("check", "new.py")
    assert (same.returncode, same.stdout) == (0, "0 of 1 open workflow do not fit this code\n")
    *lines, summary = changed.stdout.splitlines()[1:]
    gone = sorted(line.rpartition("this program has no function or agent ")[2] for line in lines)
    assert (changed.returncode, gone) == (1, ["news/archive", "plan", "remind", "review"])
    assert summary.startswith("4 other open tasks would find no worker with this code; ")
    assert project("check", "new.py", "--only", "nudge").returncode == 0


def test_a_store_that_is_missing_or_in_memory_does_not_pass(waiting):
    for store, problem in ("memory", "is in memory"), ("sqlite:typo.db", "typo.db"):
        done = waiting("check", "jobs.py", "--store", store)
        assert (done.returncode != 0, problem in done.stderr, done.stdout) == (True, True, "")


def test_why_top_doctor_and_the_dashboard_show_a_misfit_and_retry_accepts_it(tmp_path):
    project = Project(tmp_path, f"sqlite:{tmp_path}/jobs.db")
    rome = project.leave_three_waiting()
    project("event", rome, "confirm")
    with project.running("renamed.py"):
        assert eventually(lambda: "Waits for code that fits it" in project("why", rome).stdout)
        for command in ("top", "--once"), ("doctor",):
            shown = " ".join(project(*command).stdout.split())
            assert "calls reserve_hotel where the task had called book_hotel" in shown
        with SQLiteStore(tmp_path / "jobs.db") as store, serving(store) as url:
            assert "calls reserve_hotel where the task had called" in ask(urlsplit(url).netloc, "/events/now")[1]
        assert "This would retry 1 task." in project("retry", "--changed", "--waiting", "--name", "book").stderr
        assert project("retry", "--changed", rome, "--wait", "30").returncode == 0
    assert (tmp_path / "effects").read_text() == "rome\nrome\n"


def test_a_read_only_role_of_postgresql_is_enough(tmp_path):
    with LocalPostgres() as server:
        project = Project(tmp_path, server.url)
        project.leave_three_waiting()
        with psycopg.connect(server.url, autocommit=True) as admin:
            admin.execute("CREATE ROLE reader LOGIN PASSWORD 'reader' IN ROLE pg_read_all_data")
        url = "postgresql://reader:reader@" + server.url.rpartition("@")[2]
        done = project("check", "renamed.py", "--store", url)
    assert done.stdout.endswith("1 of 3 open workflows does not fit this code\n"), done.stderr
