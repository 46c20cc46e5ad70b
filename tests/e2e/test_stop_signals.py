"""A stop fails no task, whichever processes it signals, and hides no real failure if it signals only the run."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from converge.coordination.task_manager import TaskManager
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from converge.extensions.storage.sqlite import SQLiteStore
from tests.e2e.conftest import DEADLINE_SEC, is_alive, wait_for

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"), pytest.mark.real_starts]

KINDS = ("plain", "coroutine", "step", "order", "compensation", "tool", "mcp")
CONVERGE_RUN = ("-m", "converge.cli", "run", "jobs.py")
PROCESSES = (*CONVERGE_RUN, "--processes", "2")


def family_of(pid):
    """Return `pid` and its descendants, whichever thread has started them."""
    family = [pid]
    for member in family:
        with suppress(OSError):
            for thread in Path(f"/proc/{member}/task").iterdir():
                with suppress(OSError):
                    family += map(int, (thread / "children").read_text().split())
    return family


def terminate_all(run):
    for pid in family_of(run.pid):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)


def press_ctrl_c(run):
    os.killpg(run.pid, signal.SIGINT)


class Project:
    def __init__(self, folder):
        self.folder = folder
        shutil.copytree(Path(__file__).with_name("stop_project"), folder)
        (folder / "runs").mkdir()
        self.env = os.environ | {
            "CONVERGE_STORE": f"sqlite:{folder}/converge.db",
            "CONVERGE_RUN__GRACE_SEC": "60",
            "OPENAI_AGENTS_DISABLE_TRACING": "1",
            "PYDANTIC_AI_NO_VERSION_CHECK": "1",
        }
        self.started = []

    def start(self, *arguments):
        with (self.folder / "log").open("a") as log:
            run = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,
                env=self.env,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.started.append(run)
        return run

    def call(self, *arguments):
        command = [sys.executable, *arguments]
        done = subprocess.run(
            command, cwd=self.folder, env=self.env, capture_output=True, text=True, timeout=DEADLINE_SEC, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def begin(self, arguments, kinds=KINDS, program="jobs.py"):
        """Start a run, and return it when each kind of work waits for its program."""
        self.call(program, "submit")
        run = self.start(*arguments)
        wait_for(lambda: self.runs().keys() == set(kinds) or run.poll() is not None, "the programs")
        assert run.poll() is None, self.log()
        return run

    def stop(self, run, send_signal):
        """Stop the run, and fail the programs that the signal has not reached."""
        family = family_of(run.pid)
        send_signal(run)
        (self.folder / "fail").touch()
        run.wait(DEADLINE_SEC)
        wait_for(lambda: not any(map(is_alive, family)), "the end of all processes")

    def outcomes(self, program="jobs.py"):
        """Finish the tasks with new workers."""
        (self.folder / "deployed").touch()
        return json.loads(self.call(program, "outcomes"))

    def runs(self):
        return {file.name: len(file.read_text().split()) for file in (self.folder / "runs").iterdir()}

    def log(self):
        return (self.folder / "log").read_text()

    def has(self, name):
        return (self.folder / name).exists()


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path / "project")
    yield project
    (project.folder / "fail").touch()
    for run in project.started:
        if run.poll() is None:
            os.killpg(run.pid, signal.SIGKILL)
            run.wait()


@pytest.mark.parametrize(
    ("arguments", "send_signal"),
    [
        pytest.param(CONVERGE_RUN, terminate_all, id="converge-run-sigterm"),
        pytest.param(CONVERGE_RUN, press_ctrl_c, id="converge-run-ctrl-c"),
        pytest.param(PROCESSES, terminate_all, id="processes-sigterm"),
        pytest.param(PROCESSES, press_ctrl_c, id="processes-ctrl-c"),
        pytest.param(("jobs.py", "run"), terminate_all, id="app-run-sigterm"),
        pytest.param(("jobs.py", "outcomes"), press_ctrl_c, id="app-run-main-ctrl-c"),
    ],
)
def test_a_signal_that_reaches_other_processes_too_fails_nothing(project, arguments, send_signal):
    project.stop(project.begin(arguments), send_signal)

    assert project.runs() == dict.fromkeys(KINDS, 1), "the stopping run takes no task again"
    with SQLiteStore(project.folder / "converge.db") as store:
        tasks = TaskManager(store)
        events = [event for key in store.list("task:") for event in tasks.history(key.removeprefix("task:"))]
    assert [event.reason for event in events].count("given back") >= len(KINDS), "each task keeps its place"
    put_back = [line for line in project.log().splitlines() if "is put back" in line]
    assert len(put_back) == len(KINDS), project.log()
    for kind in set(KINDS) - {"mcp"}:
        assert any(f"the program of {kind} has ended" in line for line in put_back)

    assert project.outcomes() == dict.fromkeys(KINDS, "exported") | {"compensation": "failed"}
    project.start(*CONVERGE_RUN)  # the workers above have not waited for the cleanup
    wait_for(lambda: project.has("undone"), "the compensation")
    assert not project.has("refunded")


@pytest.mark.parametrize("arguments", [CONVERGE_RUN, PROCESSES], ids=["converge-run", "processes"])
def test_what_fails_in_an_ordinary_stop_does_not_run_again(project, arguments):
    project.stop(project.begin(arguments), subprocess.Popen.terminate)

    assert "is put back" not in project.log()
    assert project.outcomes() == dict.fromkeys(KINDS, "failed")
    assert project.runs() == dict.fromkeys(KINDS, 1)


class Model(LoopbackServer):
    """Calls the tool `export`, and answers whether that has worked."""

    def respond(self, seen):
        last = seen.body["messages"][-1]
        if last["role"] == "tool":
            text = "exported" if "exported" in str(last["content"]) else "failed"
            reply = Completion("gpt-4o-mini", text, (), "stop", 10, 5)
        else:
            reply = Completion("gpt-4o-mini", "", (("c1", "export", {}),), "tool_calls", 10, 5)
        if seen.body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream", headers={"Connection": "close"})
        return Raw(json.dumps(reply.whole()).encode(), headers={"Connection": "close"})


def test_no_model_of_another_framework_is_told_of_a_tool_that_the_stop_has_ended(project):
    kinds = ("sdk", "pydantic", "graph", "inner")
    with Model() as model:
        project.env["MODEL_URL"] = f"{model.root}/v1"
        project.stop(project.begin(("frameworks.py", "run"), kinds, "frameworks.py"), terminate_all)
        assert project.log().count("is put back") == len(kinds), project.log()
        assert project.outcomes("frameworks.py") == dict.fromkeys(kinds, "exported")


def test_the_process_of_a_task_outlives_sigterm_but_its_programs_and_forks_do_not(project):
    assert json.loads(project.call("sigterm.py")) == [-signal.SIGTERM, -signal.SIGTERM]


def test_a_killed_run_leaves_no_process_to_watch_for_stops(project):
    run = project.start(*CONVERGE_RUN)
    wait_for(lambda: ": running" in project.log(), "the start")
    family = family_of(run.pid)
    run.kill()
    wait_for(lambda: not any(map(is_alive, family)), "the end of all processes")
