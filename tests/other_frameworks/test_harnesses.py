"""The guides' programs for deepagents and for Pydantic's harness, with the real packages and a scripted model.

`make frameworks` installs both into the environment `harnesses`, so each program runs in a process of its own.
"""

import json
import os
import re
import signal
import subprocess
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from converge.coordination.approvals import Approvals
from converge.core.plain import pack
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from converge.extensions.storage.sqlite import SQLiteStore

ENVIRONMENTS = os.environ.get("FRAMEWORK_ENVIRONMENTS")
DOCS = Path(__file__).parents[2] / "docs"
PAGES = {"deep.py": DOCS / "langgraph.md", "planner.py": DOCS / "pydantic-ai.md"}
OFFLINE = {"LANGSMITH_TRACING": "false", "PYDANTIC_AI_NO_VERSION_CHECK": "1", "OTEL_SDK_DISABLED": "true"}
PATIENCE_SEC = 120

NOTE = "mail Bob"
REFUND = ("refund", {"order": 17})
# Each program keeps a note in its own way, pays, and then reads the note.
JOBS = {
    "deep.py": [
        ("write_file", {"file_path": "/plan.md", "content": NOTE}),
        REFUND,
        ("read_file", {"file_path": "/plan.md"}),
    ],
    "planner.py": [("write_plan", {"items": [{"content": NOTE, "status": "pending"}]}), REFUND, ("read_plan", {})],
}

pytestmark = [pytest.mark.soak, pytest.mark.skipif(ENVIRONMENTS is None, reason="run `make frameworks`")]
both_programs = pytest.mark.parametrize("program", PAGES)


class Model(LoopbackServer):
    """Makes `calls`, one in each reply, and then answers with the last result. It starts again at each new question.

    Its first request after `hangs_at` results gets no reply.
    """

    def __init__(self, calls, *, hangs_at=None):
        super().__init__()
        self.calls = calls
        self.rounds = []
        self.hanging = threading.Event()
        self._hangs_at = hangs_at

    def respond(self, seen):
        messages = seen.body["messages"]
        asked_at = max(at for at, message in enumerate(messages) if "Go." in str(message.get("content")))
        results = [str(message["content"]) for message in messages[asked_at:] if message["role"] == "tool"]
        self.rounds.append(len(results))
        if len(results) == self._hangs_at and not self.hanging.is_set():
            self.hanging.set()
            self.closing.wait()
            return None
        if len(results) < len(self.calls):
            call = (f"call_{os.urandom(4).hex()}", *self.calls[len(results)])
            reply = Completion(seen.body["model"], "", (call,), "tool_calls", 100, 10)
        else:
            reply = Completion(seen.body["model"], results[-1], (), "stop", 100, 10)
        if seen.body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream")
        return Raw(json.dumps(reply.whole()).encode())


class Shop:
    """A folder with the programs of both guides, whose model is `model`."""

    def __init__(self, folder, model):
        self.folder = folder
        self._python = Path(ENVIRONMENTS, "harnesses/bin/python").absolute()
        vendor = {"OPENAI_API_KEY": "a-key", "OPENAI_BASE_URL": f"{model.root}/v1"}
        own = {"HOME": str(folder), "CONVERGE_STORE": "sqlite:shop.db", "PYTHONUNBUFFERED": "1"}
        self._env = os.environ | OFFLINE | vendor | own
        for name, page in PAGES.items():
            (folder / name).write_text(re.search(rf"```python\n(# {name}\n.*?)```", page.read_text(), re.DOTALL)[1])

    def python(self, *arguments):
        command = [self._python, *arguments]
        done = subprocess.run(command, cwd=self.folder, env=self._env, capture_output=True, text=True, timeout=240)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def converge(self, *arguments):
        return self.python("-m", "converge.cli", *arguments)

    @contextmanager
    def worker(self, program):
        """Run a worker, and end the block with kill -9."""
        with (self.folder / "log").open("a") as log:
            options = {"cwd": self.folder, "env": self._env, "stdout": log, "stderr": log, "start_new_session": True}
            process = subprocess.Popen([self._python, "-m", "converge.cli", "run", program], **options)
        try:
            self._wait_for((self.folder / "shop.db").exists)
            yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def submit(self, *options):
        return self.converge("submit", "clerk", "--ask", "Go.", *options).split()[0]

    def approve(self):
        """Wait for a request, and approve it once its task has given up its worker, so that the task replays."""
        with SQLiteStore(self.folder / "shop.db") as store:
            (request,) = self._wait_for(Approvals(store).waiting)
        self._wait_for(lambda: self._task(request.task_id)["state"] == "pending")
        assert self.payments() == []
        self.converge("approvals", "approve", request.id)

    def result(self, task_id):
        self._wait_for(lambda: self._task(task_id)["state"] not in ("pending", "assigned"))
        task = self._task(task_id)
        assert task["state"] == "completed", self.log()
        return task["result"]

    def log(self):
        return (self.folder / "log").read_text()

    def payments(self):
        return re.findall(r"paying (\d+)", self.log())

    def _task(self, task_id):
        return json.loads(self.converge("task", task_id, "--json"))

    def _wait_for(self, condition):
        deadline = time.monotonic() + PATIENCE_SEC
        while not (found := condition()):
            assert time.monotonic() < deadline, self.log()
            time.sleep(0.1)
        return found


@both_programs
def test_a_note_outlasts_an_approval_and_no_call_is_repeated(program, tmp_path):
    with Model(JOBS[program]) as model, (shop := Shop(tmp_path, model)).worker(program):
        task_id = shop.submit()
        shop.approve()
        assert NOTE in shop.result(task_id)
    assert (model.rounds, shop.payments()) == ([0, 1, 2, 3], ["17"])
    assert "or a crash" not in shop.log()  # no warning


@both_programs
def test_a_note_outlasts_a_kill_and_only_the_call_in_flight_is_repeated(program, tmp_path):
    with Model(JOBS[program], hangs_at=2) as model:
        shop = Shop(tmp_path, model)
        with shop.worker(program):
            task_id = shop.submit()
            shop.approve()
            assert model.hanging.wait(PATIENCE_SEC), shop.log()
        with shop.worker(program):
            assert NOTE in shop.result(task_id)
    assert (model.rounds, shop.payments()) == ([0, 1, 2, 2, 3], ["17"])


def test_each_task_of_the_planner_has_a_plan_of_its_own(tmp_path):
    write, _, read = JOBS["planner.py"]
    with Model([write, read]) as model, (shop := Shop(tmp_path, model)).worker("planner.py"):
        assert NOTE in shop.result(shop.submit())
        model.calls = [read]
        assert NOTE not in shop.result(shop.submit())


def test_a_session_of_the_deep_agent_stores_a_file_once_however_often_it_is_edited(tmp_path):
    page = "".join(f"{os.urandom(50).hex()}\n" for _ in range(1_000))
    write = ("write_file", {"file_path": "/book.md", "content": f"version 0\n{page}"})
    with Model([write]) as model, (shop := Shop(tmp_path, model)).worker("deep.py"):
        shop.result(shop.submit("--session", "ann"))
        for number in range(5):
            change = {"old_string": f"version {number}", "new_string": f"version {number + 1}"}
            model.calls = [("edit_file", {"file_path": "/book.md", **change})]
            shop.result(shop.submit("--session", "ann"))
        model.calls = [("read_file", {"file_path": "/book.md", "limit": 1})]
        assert "version 5" in shop.result(shop.submit("--session", "ann"))
    with SQLiteStore(tmp_path / "shop.db") as store:
        (session,) = [store.get(key) for key in store.list("agent-session:")]
    assert len(pack(session["state"])) // len(page) == 2  # the file, and the message that has written it


def test_a_store_backend_keeps_the_files_of_the_deep_agent_in_the_store_of_the_app(tmp_path):
    write, _, read = JOBS["deep.py"]
    with Model([write]) as model:
        shop = Shop(tmp_path, model)
        program = tmp_path / "deep.py"
        backend = '[refund], backend=StoreBackend(namespace=lambda _: ("files",))'
        imports = "from deepagents.backends import StoreBackend\n"
        program.write_text(imports + program.read_text().replace("[refund]", backend))
        with shop.worker("deep.py"):
            shop.result(shop.submit())
        model.calls = [read]
        with shop.worker("deep.py"):
            assert NOTE in shop.result(shop.submit())


def test_the_shell_of_the_harness_keeps_its_folder_through_an_approval(tmp_path):
    (tmp_path / "orders").mkdir()
    with Model([("run_command", {"command": "cd orders"}), REFUND, ("run_command", {"command": "pwd"})]) as model:
        shop = Shop(tmp_path, model)
        program = tmp_path / "planner.py"
        imports = "from pydantic_ai.capabilities import LocalWorkspace\nfrom pydantic_ai_harness import Shell\n"
        capabilities = '[LocalWorkspace("."), Shell(persist_cwd=True)]'
        program.write_text(imports + program.read_text().replace("[planning]", capabilities))
        with shop.worker("planner.py"):
            task_id = shop.submit()
            shop.approve()
            assert str(tmp_path / "orders") in shop.result(task_id)


WARNINGS = """
import json, logging, sys

from deepagents import create_deep_agent
from langchain.agents.middleware import ShellToolMiddleware
from langgraph.store.memory import InMemoryStore
from pydantic_ai import Agent
from pydantic_ai.capabilities import CombinedCapability
from pydantic_ai_harness import CodeMode, Coder, DynamicWorkflow, LocalStack, Memory, Planning, Shell, SpendLimits
from pydantic_ai_harness import StepPersistence, SubAgent, SubAgents, WorkLog
from pydantic_ai_harness.memory import SqliteMemoryStore
from pydantic_ai_harness.planning import InMemoryPlanStore, SqlitePlanStore
from pydantic_ai_harness.step_persistence import SqliteStepStore
from pydantic_ai_harness.work_log import InMemoryWorkLogStore
from pydantic_monty import MountDir, OSAccess

from converge.app import App
from converge.runtime.errors import ConfigError
from deep import model

class Keep(logging.Handler):
    def emit(self, record):
        warnings.append(record.getMessage())

def having(*capabilities):
    return Agent("test", capabilities=capabilities)

def mount(mode):
    return MountDir(host_path=".", virtual_path="/data", mode=mode)

def delegate(**options):
    return SubAgent(Agent("test", name="helper", description="Helps."), **options)

logging.getLogger("converge").addHandler(Keep(logging.WARNING))
found = {}
for source in sys.argv[1:]:
    found[source] = warnings = []
    app = App("memory")
    app.add("clerk", eval(source), count=2)

    async def nothing():
        pass

    try:
        app.run(nothing())
    except ConfigError as error:
        warnings.append(f"refused: {error}")
print(json.dumps(found))
"""
REFUSED = {
    "having(Planning())": "Planning forgets its plan after an approval or a crash; give it store_resolver=",
    "having(Planning().prefix_tools('my'))": "Planning forgets its plan",
    "having(CombinedCapability([Coder(max_image_side=None), Planning()]).prefix_tools('my'))": "Planning forgets",
    "having(LocalStack(manage_container=True))": "LocalStack starts with an empty container",
    "having(SubAgents(agents=[delegate(max_calls=1)]))": "SubAgents counts max_calls from zero",
    "having(DynamicWorkflow(agents=[delegate().agent], max_agent_calls=3))": "counts max_agent_calls from zero",
}
WARNED_OF = {
    "having(Planning(store=InMemoryPlanStore()))": "Planning forgets its plan after a crash or on another worker",
    "having(CodeMode(mount=mount('read-write')))": "repeats their writes to /data; mount it with",
    "having(CodeMode(mount=[mount('read-write')]))": "repeats their writes to /data; mount it with",
    "having(CodeMode(os_access=OSAccess()))": "repeats their calls of os_access",
    "having(Memory())": "Memory keeps its notes in this process",
    "having(SpendLimits())": "SpendLimits keeps its totals in this process",
    "having(StepPersistence())": "StepPersistence keeps its snapshots in this process",
    "having(WorkLog(InMemoryWorkLogStore()))": "WorkLog keeps its entries in this process",
    "create_deep_agent(model, store=InMemoryStore())": "InMemoryStore is empty after a crash",
    "create_deep_agent(model, middleware=[ShellToolMiddleware()])": "ShellToolMiddleware starts a new shell",
}
HARMLESS = [
    "having(Planning(store=SqlitePlanStore('plans.db')))",
    "having(Planning(store_resolver=lambda context: SqlitePlanStore('plans.db')))",
    "having(CodeMode())",
    "having(CodeMode(mount=mount('read-only')))",
    "having(CodeMode(mount=mount('overlay')))",
    "having(Memory(store=SqliteMemoryStore(database='notes.db')))",
    "having(StepPersistence(store=SqliteStepStore(database='steps.db')))",
    "having(Shell(persist_cwd=True))",
    "having(Coder(max_image_side=None))",
    "having(LocalStack())",
    "having(SubAgents(agents=[delegate()]))",
    "having(DynamicWorkflow(agents=[delegate().agent]))",
    "create_deep_agent(model)",
]


def test_the_start_refuses_or_warns_of_state_that_does_not_last_and_of_nothing_else(tmp_path):
    with Model([]) as model:
        printed = Shop(tmp_path, model).python("-c", WARNINGS, *REFUSED, *WARNED_OF, *HARMLESS)
    found = json.loads(printed.splitlines()[-1])
    assert [source for source, said in found.items() if said and said[0].startswith("refused")] == [*REFUSED]
    for source, text in (REFUSED | WARNED_OF).items():
        assert [text in warning for warning in found[source]] == [True], (source, found[source])
    assert {source: found[source] for source in HARMLESS if found[source]} == {}
