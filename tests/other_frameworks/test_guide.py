"""The programs of docs/any-framework.md, with the real frameworks, through a budget, a cancel and kill -9.

`make frameworks` gives each framework an environment of its own, since they pin different versions of one SDK.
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

from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw

ENVIRONMENTS = os.environ.get("FRAMEWORK_ENVIRONMENTS")
PAGE = Path(__file__).parents[2] / "docs/any-framework.md"
QUIET = {"CREWAI_DISABLE_TELEMETRY": "true", "CREWAI_TRACING_ENABLED": "false", "OTEL_SDK_DISABLED": "true"}
QUIET |= {"CREWAI_DISABLE_VERSION_CHECK": "true", "AGNO_TELEMETRY": "false", "HF_HUB_OFFLINE": "1"}
ITEMS = ["tea", "toast"]

pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(ENVIRONMENTS is None, reason="run `make frameworks`"),
    pytest.mark.parametrize("framework", ["agno", "crewai", "adk", "smolagents", "node"]),
]


class StandIn(LoopbackServer):
    """Orders one item in each turn, and then answers. Its first request of the turn `hangs_at` gets no reply."""

    def __init__(self, *, hangs_at=None, input_tokens=100):
        super().__init__()
        self.turns = []
        self.hanging = threading.Event()
        self._hangs_at = hangs_at
        self._input_tokens = input_tokens

    def respond(self, seen):
        body = seen.body
        turn = sum(message["role"] in ("assistant", "model") for message in body.get("messages") or body["contents"])
        self.turns.append(turn)
        if turn == self._hangs_at and not self.hanging.is_set():
            self.hanging.set()
            self.closing.wait()
            return None
        tools, call = json.dumps(body.get("tools")), None
        if "order" in tools and turn < len(ITEMS):
            call = "order", {"item": ITEMS[turn]}
        elif "final_answer" in tools:
            call = "final_answer", {"answer": "Done."}
        if "contents" in body:
            part = {"text": "Done."} if call is None else {"functionCall": {"name": call[0], "args": call[1]}}
            candidate = {"content": {"role": "model", "parts": [part]}, "finishReason": "STOP"}
            usage = {"promptTokenCount": self._input_tokens, "candidatesTokenCount": 10}
            return Raw(json.dumps({"candidates": [candidate], "usageMetadata": usage}).encode())
        text, calls = ("Done.", ()) if call is None else ("", ((f"call_{os.urandom(4).hex()}", *call),))
        reply = Completion(body["model"], text, calls, "tool_calls" if calls else "stop", self._input_tokens, 10)
        if body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream")
        return Raw(json.dumps(reply.whole()).encode())


class Project:
    """A folder with the files of the page."""

    def __init__(self, folder, framework, model):
        self._folder = folder
        self._command = Path(ENVIRONMENTS, framework, "bin/converge").absolute()
        self._env = os.environ | QUIET | {"OPENAI_API_KEY": "a-key", "GOOGLE_API_KEY": "a-key", "HOME": str(folder)}
        for text, name in re.findall(r"```\w+\n((?:#|//) (\w+\.\w+)\n.*?)```", PAGE.read_text(), re.DOTALL):
            (folder / name).write_text(re.sub(r"https://[\w.]+", model.root, text))
        (folder / "node_modules").symlink_to(Path(ENVIRONMENTS, "node/node_modules").absolute())
        config = f'[store]\nuse = "sqlite"\npath = "store.db"\n\n[run]\napp = "with_{framework}"\n'
        (folder / "converge.toml").write_text(config)

    def converge(self, *arguments):
        done = subprocess.run(
            [self._command, *arguments], cwd=self._folder, env=self._env, capture_output=True, text=True, timeout=120
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def submit(self):
        return self.converge("submit", "shop", '{"wish": "Order tea and toast."}').split()[0]

    def ended(self, task_id):
        deadline = time.monotonic() + 120
        while (task := json.loads(self.converge("task", task_id, "--json")))["state"] in ("pending", "assigned"):
            assert time.monotonic() < deadline, self.log()
        return task

    def log(self):
        return (self._folder / "log").read_text()

    def orders(self):
        return re.findall(r"ordering (\w+)", self.log())

    @contextmanager
    def worker(self):
        """Run a worker, and end the block with kill -9."""
        with (self._folder / "log").open("a") as log:
            options = {"cwd": self._folder, "env": self._env, "stdout": log, "stderr": log, "start_new_session": True}
            process = subprocess.Popen([self._command, "run"], **options)
        try:
            yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def test_the_budget_ends_the_task(framework, tmp_path):
    half_a_dollar = 2_000_000  # tokens, at least
    with StandIn(input_tokens=half_a_dollar) as model, (project := Project(tmp_path, framework, model)).worker():
        task = project.ended(project.submit())
    assert (task["state"], task["attempt"], model.turns) == ("failed", 1, [0]), project.log()
    assert "is used up (money = 0.5)" in json.dumps(task)


def test_a_cancel_ends_the_calls_and_the_tools(framework, tmp_path):
    with StandIn(hangs_at=1) as model, (project := Project(tmp_path, framework, model)).worker():
        task_id = project.submit()
        assert model.hanging.wait(120), project.log()
        project.converge("cancel", task_id)
        time.sleep(5)  # for the worker to notice
        model.closing.set()  # the connection breaks, which a framework that still ran would answer with a retry
        time.sleep(5)
    assert model.turns == [0, 1]
    assert project.orders() == ([] if framework == "node" else ["tea"])


def test_after_a_kill_only_the_call_in_flight_is_repeated(framework, tmp_path):
    with StandIn(hangs_at=2) as model:
        project = Project(tmp_path, framework, model)
        with project.worker():
            task_id = project.submit()
            assert model.hanging.wait(120), project.log()
        with project.worker():
            task = project.ended(task_id)
    assert (task["state"], task["result"], model.turns) == ("completed", "Done.", [0, 1, 2, 2]), project.log()
    assert project.orders() == ([] if framework == "node" else ITEMS)
    assert "mark it with once" not in project.log()
