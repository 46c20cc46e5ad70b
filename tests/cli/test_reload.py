"""`converge run --reload`, through the command, with real files."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from tests.e2e.conftest import is_alive

pytestmark = pytest.mark.real_starts

PATIENCE_SEC = 60.0
CONFIG = '[store]\nuse = "sqlite"\npath = "tasks.db"\n[run]\napp = "jobs"\ngrace_sec = 0\n'
JOBS = """
import asyncio, os, pathlib, time
from converge.app import App

app = App()
VERSION = 1
pathlib.Path(f"{os.getpid()}.pid").touch()


@app.task
async def version() -> int:
    return VERSION


@app.step
async def pay() -> None:
    with open("ledger", "a") as ledger:
        ledger.write("paid ")


@app.workflow(retries=0)
async def order() -> int:
    await pay()
    pathlib.Path("ordered").touch()
    while VERSION == 1:
        await asyncio.sleep(0.05)
    return VERSION


@app.task(retries=0)
def block() -> int:
    pathlib.Path(f"{os.getpid()}.pid").touch()
    pathlib.Path("blocked").touch()
    while VERSION == 1:
        time.sleep(0.05)
    return VERSION
"""
SECOND = JOBS.replace("VERSION = 1", "VERSION = 2")


class Reloading:
    def __init__(self, folder, process):
        self.folder = folder
        self.process = process

    @property
    def said(self):
        return (self.folder / "run.log").read_text()

    def wait_until(self, is_done):
        deadline = time.monotonic() + PATIENCE_SEC
        while not is_done():
            assert time.monotonic() < deadline, self.said
            time.sleep(0.02)

    def says(self, text, times=1):
        self.wait_until(lambda: self.said.count(text) >= times)

    def submit(self, function):
        with SQLiteStore(self.folder / "tasks.db") as store:
            return TaskManager(store).submit(Task(required_capabilities=[function]))

    def result(self, task_id):
        with SQLiteStore(self.folder / "tasks.db") as store:
            tasks = TaskManager(store)
            self.wait_until(lambda: tasks.get_task(task_id).state.value in ("completed", "failed"))
            return tasks.get_task(task_id).result

    def living(self):
        return [file.stem for file in self.folder.glob("*.pid") if is_alive(int(file.stem))]


@contextmanager
def reloading(folder, *arguments):
    command = [sys.executable, "-m", "converge.cli", "run", "--reload", *arguments]
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
    with (folder / "run.log").open("w") as log:
        process = subprocess.Popen(command, cwd=folder, env=environment, stderr=log, start_new_session=True)
    try:
        yield Reloading(folder, process)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture
def project(tmp_path):
    (tmp_path / "converge.toml").write_text(CONFIG)
    (tmp_path / "jobs.py").write_text(JOBS)
    return tmp_path.resolve()


@pytest.mark.parametrize("processes", ["1", pytest.param("2", marks=pytest.mark.soak)])
def test_a_save_restarts_the_run_and_its_tasks_go_on_with_the_new_code(project, processes):
    with reloading(project, "--processes", processes) as run:
        run.says(": running")
        tasks = [run.submit("order"), run.submit("block")]
        run.wait_until(lambda: (project / "ordered").exists() and (project / "blocked").exists())
        old = run.living()
        (project / "jobs.py.tmp").write_text(SECOND)
        (project / "jobs.py.tmp").replace(project / "jobs.py")
        assert [run.result(task) for task in tasks] == [2, 2]  # they have only one attempt
        assert (project / "ledger").read_text() == "paid "
        assert not {*old} & {*run.living()}
        os.killpg(run.process.pid, signal.SIGINT)
        assert run.process.wait(PATIENCE_SEC) == 130
        assert run.living() == []
    where = "" if processes == "1" else " in 2 processes"
    running = f"version, order, block: running{where} on sqlite:tasks.db; stop with kill {run.process.pid}"
    said = [line for line in run.said.splitlines() if "Waiting for" not in line]
    watching = f"Watching the Python files and the config in {project}"
    assert said == [watching, running, "jobs.py changed; restarting", running]


@pytest.mark.soak
def test_only_the_projects_own_files_count_and_a_burst_is_one_restart(project):
    for folder in ("env/lib", ".cache", "node_modules/x", "__pycache__", "build", "shop"):
        (project / folder).mkdir(parents=True)
    (project / "env/pyvenv.cfg").touch()
    (project / "build/CACHEDIR.TAG").touch()
    with reloading(project) as run:
        run.says(": running")
        assert run.result(run.submit("version")) == 1
        for name in ("env/lib", ".cache", ".converge", "node_modules/x", "__pycache__", "build"):
            (project / name / "a.py").touch()
        for name in (".#jobs.py", "jobs.py~", ".jobs.py.swp", "#jobs.py#", "flycheck_jobs.py", "notes.toml"):
            (project / name).touch()
        (project / "jobs.py").chmod(0o600)
        time.sleep(1)
        for name in "abcde":
            (project / f"shop/{name}.py").touch()
            time.sleep(0.02)
        run.says(": running", 2)
        (project / "shop").rename(project / "store")
        run.says(": running", 3)
        (project / "store/a.py").unlink()
        run.says(": running", 4)
        (project / "new/below").mkdir(parents=True)
        time.sleep(0.5)
        (project / "new/below/f.py").touch()
        run.says(": running", 5)
    assert [line.removesuffix(" changed; restarting") for line in run.said.splitlines() if "changed" in line] == [
        "shop/a.py, shop/b.py, shop/c.py and 2 more",
        "shop/a.py, shop/b.py, shop/c.py and 7 more",
        "store/a.py",
        "new/below/f.py",
    ]


@pytest.mark.soak
def test_an_error_is_shown_and_the_next_save_recovers_also_at_the_first_start(project):
    waiting = "The run ended with exit code 2; save a file to start it again"
    (project / "converge.toml").write_text("[store")
    with reloading(project) as run:
        run.says(waiting)
        assert "Error: converge.toml: invalid TOML" in run.said
        (project / "converge.toml").write_text(CONFIG)
        run.says(": running")
        assert "converge.toml changed; restarting" in run.said
        (project / "jobs.py").write_text("def broken(:")
        run.says(waiting, 2)
        assert "SyntaxError" in run.said
        (project / "jobs.py").write_text("import pathlib, time\npathlib.Path('hangs').touch()\ntime.sleep(600)")
        run.wait_until((project / "hangs").exists)
        (project / "jobs.py").write_text(SECOND)
        assert run.result(run.submit("version")) == 2


@pytest.mark.soak
def test_a_linked_file_saved_in_the_same_second_with_the_same_size_is_not_run_from_old_bytecode(
    project, tmp_path_factory
):
    real = (project / "jobs.py").rename(tmp_path_factory.mktemp("elsewhere") / "real.py")
    (project / "jobs.py").symlink_to(real)
    os.utime(real, (1e9, 1e9))
    with reloading(project) as run:
        run.says(": running")
        real.write_text(SECOND)
        os.utime(real, (1e9, 1e9 + 0.5))
        run.says(": running", 2)
        assert run.result(run.submit("version")) == 2


@pytest.mark.soak
@pytest.mark.parametrize("processes", ["1", "2"])
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 130), (signal.SIGKILL, -9), (signal.SIGHUP, -1)])
def test_however_the_watcher_ends_the_run_stops_cleanly(project, processes, number, code):
    with reloading(project, "--processes", processes) as run:
        run.says(": running")
        task_id = run.submit("block")
        run.wait_until((project / "blocked").exists)
        run.process.send_signal(number)
        assert run.process.wait(PATIENCE_SEC) == code
        run.wait_until(lambda: not run.living())
    with SQLiteStore(project / "tasks.db") as store:
        assert TaskManager(store).get_task(task_id).state.value == "pending"


@pytest.mark.soak
def test_a_program_on_a_store_in_memory_is_warned_about(project):
    (project / "converge.toml").unlink()
    with reloading(project, "jobs:app") as run:
        run.says(": running on memory")
        assert "Warning: each restart loses the tasks of a store in memory; keep them with --store" in run.said
        (project / "converge.toml").write_text(CONFIG)
        run.says(": running on sqlite:tasks.db")
        assert run.said.count("loses the tasks") == 1


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["--build", "41"], "--build names one version of the code, and --reload runs many"),
        (["--progress"], "--progress is for a run that ends"),
        (["nowhere/jobs.py"], "there is no file nowhere/jobs.py"),
        ([], "there is no converge.toml here"),
    ],
)
def test_what_no_save_can_repair_is_refused(converge, arguments, error):
    done = converge("run", "--reload", *arguments)
    assert done.code == 2
    assert error in done.err
