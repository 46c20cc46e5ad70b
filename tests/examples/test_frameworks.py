"""examples/frameworks: agents of three makes share the work of a pool, and the dashboard shows them."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView
from tests.dashboard.reading import ask, text_of

pytestmark = pytest.mark.soak  # two processes import the frameworks

EXAMPLE = Path(__file__).parents[2] / "examples" / "frameworks"
AGENTS = {"assistant", "graph", "partner"}
ANSWER = re.compile(r"Where is order (\d)\?  (\w+): +Your order is (.*)\.\n")


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(EXAMPLE, tmp_path / "frameworks", ignore=shutil.ignore_patterns(".converge"))


def check_answers(output):
    numbers, names, states = zip(*ANSWER.findall(output), strict=True)
    assert "".join(numbers) == "123456789"
    assert states == ("on its way", "delivered", "being packed") * 3
    assert set(names) == AGENTS


@pytest.mark.alone  # imports that block the event loop for 10 s are logged
def test_without_a_terminal_it_ends_by_itself_and_can_be_run_again(folder):
    for _ in range(2):
        command = [sys.executable, folder / "demo.py"]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True)
        check_answers(done.stdout)
        assert re.fullmatch(r"Dashboard: \S+\n", done.stderr)


def test_the_dashboard_shows_each_agent_and_its_work_until_ctrl_c(folder):
    ours, terminal = os.openpty()
    pipes = {"stdin": terminal, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([sys.executable, folder / "demo.py"], text=True, process_group=0, **pipes) as demo:
        try:
            link = next(line for line in demo.stderr if line.startswith("Dashboard: "))
            address, key = link.removeprefix("Dashboard: http://").strip().split("/#key=")
            check_answers("".join(demo.stdout.readline() for _ in range(10)))

            def page(name):
                _, event = ask(address, f"/events/{name}", {"Authorization": f"Bearer {key}"})
                return text_of(json.loads(event.removeprefix("data: "))["html"])

            for name in ("now", "agents", "pools"):
                assert [agent for agent in AGENTS if agent not in page(name)] == []
            with SQLiteStore(folder / ".converge/desk.db") as store:
                view = StoreView(store)
                view.refresh()
                done_by = {view.name(task.to_task().assigned_to): task.id for task in view.tasks()}
            assert done_by.keys() == AGENTS
            for agent, task_id in done_by.items():
                shown = page(f"task?id={task_id}")
                assert agent in shown
                assert "Your order is" in shown
                assert ("order_status" in shown) == (agent != "partner")

            os.killpg(demo.pid, signal.SIGINT)
            assert demo.wait(60) == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(demo.pid, signal.SIGKILL)
            os.close(ours)
            os.close(terminal)


def test_the_three_agents_do_not_import_converge():
    for name in ("assistant", "workflow", "partner", "orders"):
        assert not re.search(r"(from|import) converge", (EXAMPLE / f"{name}.py").read_text())
