"""A program without `if __name__ == "__main__":` runs once, however its child processes come to import it."""

import subprocess
import sys
lazy from pathlib import Path

import pytest

from converge.runtime._tools.reference import can_isolate

pytestmark = pytest.mark.real_starts

PROGRAM = """
import asyncio
import multiprocessing
import sys
import threading

from converge.core.agent import Agent, AgentState
from converge.core.decisions import InvokeTool
from converge.core.identity import Identity
from converge.core.tools import ToolRegistry, tool
from converge.network.transport.local import LocalTransport
from converge.runtime.executor import StandardExecutor
from converge.runtime.loop import AgentRuntime

print("imported", file=open("imports", "a"))


@tool
def double(n: int) -> int:
    return 2 * n


class Asker(Agent):
    tools = [double]

    def decide(self, messages, tasks):
        if not self.outcomes:
            return [InvokeTool("double", {"n": 2})]
        print(self.outcomes[0].status, self.outcomes[0].error)
        self.state = AgentState.OFFLINE


class Starter(Agent):
    blocking = True

    def decide(self, messages, tasks):
        child = multiprocessing.get_context("spawn").Process(target=print, args=("not reached",))
        child.start()
        child.join()
        print("exit code", child.exitcode)
        self.state = AgentState.OFFLINE


async def run(kind):
    agent = kind(Identity.generate())
    async with AgentRuntime(agent, LocalTransport(agent.id)) as runtime:
        await runtime.wait_stopped()


async def execute():
    tools = ToolRegistry()
    tools.register(double)
    executor = StandardExecutor("me", tool_registry=tools)
    (outcome,) = await executor.execute([InvokeTool("double", {"n": 2})])
    print(outcome.status, outcome.error)
    await executor.close()


match sys.argv[1]:
    case "an agent":
        asyncio.run(run(Asker))
    case "an executor":
        asyncio.run(execute())
    case "a program that catches all errors":
        try:
            asyncio.run(run(Asker))
        except Exception:
            pass
    case "a thread":
        thread = threading.Thread(target=asyncio.run, args=(run(Asker),))
        thread.start()
        if __name__ == "__main__":
            thread.join()
    case "multiprocessing":
        asyncio.run(run(Starter))
"""


def run_program(folder: Path, what: str) -> subprocess.CompletedProcess[str]:
    """The program after its end, which must have come without a second run of it in a third process."""
    (folder / "program.py").write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, "program.py", what], cwd=folder, capture_output=True, text=True, check=True, timeout=60
    )
    assert (folder / "imports").read_text().split() == ["imported"] * 2  # here, and in the child process
    return done


@pytest.mark.skipif(not can_isolate(), reason="elsewhere tools run in threads")
@pytest.mark.parametrize(
    "what",
    [
        "an agent",
        pytest.param("an executor", marks=pytest.mark.soak),
        pytest.param("a program that catches all errors", marks=pytest.mark.soak),
    ],
)
def test_a_tool_of_a_program_that_starts_itself_on_import_fails_and_says_what_to_write(
    tmp_path: Path, what: str
) -> None:
    (line,) = run_program(tmp_path, what).stdout.splitlines()
    assert line.startswith("failed MissingMainGuard: put the lines that start the program under `if __name__ ==")


@pytest.mark.soak
@pytest.mark.skipif(not can_isolate(), reason="elsewhere tools run in threads")
def test_a_thread_that_the_import_has_left_running_starts_no_agents(tmp_path: Path) -> None:
    run_program(tmp_path, "a thread")


@pytest.mark.soak
def test_a_program_that_multiprocessing_imports_starts_no_agents(tmp_path: Path) -> None:
    done = run_program(tmp_path, "multiprocessing")
    assert done.stdout == "exit code 1\n"
    assert "MissingMainGuard: put the lines that start the program under" in done.stderr
