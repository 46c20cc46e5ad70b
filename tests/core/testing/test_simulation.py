"""Each fault of a simulation does what it says, and nothing of a simulation outlasts it."""

import asyncio
import gc
import os
import platform
import random
import sys
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any
lazy from pathlib import Path

import pytest

from converge.core.agent import Agent, AgentState
from converge.core.decisions import Decision, SendMessage
from converge.core.message import Message
from converge.core.task import Task
from converge.runtime.errors import ConfigError
from converge.testing.simulation import Faults, Simulation, run_in_virtual_time

PROGRAM = """
import time
from converge.app import App

app = App()

@app.task
def add(a: int, b: int) -> int:
    time.sleep(3)
    return a + b

@app.task
async def double(n: int) -> int:
    return await add.submit(n, n)
"""


class Talker(Agent):
    """Broadcasts its `outbox`, and counts the seconds."""

    def on_start(self) -> None:
        self.outbox: list[int] = []
        self.heard: list[int] = []
        self.seconds, self.has_stopped = 0, False
        self.ticker = asyncio.create_task(self.tick())

    async def tick(self) -> None:
        while True:
            await asyncio.sleep(1)
            self.seconds += 1

    def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        self.heard += [message.payload["n"] for message in messages]
        numbers, self.outbox = self.outbox, []
        return [SendMessage(Message(sender=self.id, payload={"n": n})) for n in numbers]

    def on_stop(self) -> None:
        self.has_stopped = True


class Quitter(Agent):
    def on_tick(self, messages: list[Message], tasks: list[Task]) -> None:
        self.state = AgentState.OFFLINE


class Broken(Agent):
    def on_start(self) -> None:
        raise LookupError("no luck")


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(sys, "path", [*sys.path])
    agents = "".join(f'[[agents]]\nclass = "{__name__}:Talker"\nname = "{name}"\n' for name in "ab")
    file = tmp_path / "converge.toml"
    file.write_text(f'[store]\nuse = "sqlite"\npath = "real.db"\n[run]\nprocesses = 2\n{agents}')
    return file


def say(simulation: Simulation, *numbers: int) -> list[int]:
    """Let a send the numbers; all that b has heard two seconds later."""
    agents: dict[str, Any] = simulation.agents
    agents["a"].outbox += numbers
    agents["a"].context.wake()
    simulation.run(2)
    return list(agents["b"].heard)


def test_without_faults_messages_arrive_in_order_and_no_file_is_written(config: Path) -> None:
    with Simulation(config) as simulation:
        assert say(simulation, *range(20)) == [*range(20)]
    assert [*config.parent.iterdir()] == [config]


def test_messages_are_lost_and_overtake_each_other(config: Path) -> None:
    with Simulation(config, faults=Faults(message_loss=0.5, message_delay_sec=1)) as simulation:
        heard = say(simulation, *range(20))
    assert heard != sorted(heard)
    assert simulation.table()["lost"][0] == 20 - len(heard) > 0


@pytest.mark.parametrize(("transport", "heard"), [("local", [2]), ("store", [1, 2])])
def test_only_the_store_transport_delivers_after_a_partition(config: Path, transport: str, heard: list[int]) -> None:
    with Simulation(config, settings=[f"transport.use={transport}"]) as simulation:
        simulation.partition(1)
        assert say(simulation, 1) == []
        simulation.heal()
        assert say(simulation, 2) == heard


def test_a_crashed_agent_does_nothing_more_and_comes_back_without_its_memory(config: Path) -> None:
    with Simulation(config) as simulation:
        before: Any = simulation.agents["b"]
        say(simulation, 1)
        simulation.crash(1)
        say(simulation, 2)
        simulation.partition(1)
        simulation.restart(1)  # fails until it reaches the store
        simulation.run(0.5)
        simulation.heal()
        simulation.run(1)
        assert say(simulation, 3) == [3]
    assert (before.id, before.heard, before.seconds, before.has_stopped) == (simulation.agents["b"].id, [1], 2, False)
    assert simulation.table("has_stopped")["has_stopped"] == [True, True]


def test_until_ends_all_processes(config: Path) -> None:
    with Simulation(config, settings=[f"agents.0.class={__name__}:Quitter", "run.until=a"]) as simulation:
        simulation.run_until(lambda: simulation.has_ended, timeout_sec=1)
        assert simulation.table("has_stopped")["has_stopped"] == [None, True]


@pytest.mark.quick
def test_the_functions_of_a_program_run_in_virtual_time(config: Path) -> None:
    program = config.with_name("simulated_program.py")
    program.write_text(PROGRAM)
    digests = set()
    for _ in range(2):
        with Simulation(program, faults=Faults(store_delay_sec=0.01)) as simulation:
            task_id = simulation.tasks.submit(Task(required_capabilities=["double"], inputs={"n": 2}))
            simulation.run(2)
            assert simulation.tasks.open_among([task_id])
            simulation.run(2)
        assert simulation.tasks.wait(task_id, 0).result == 4
        digests.add(simulation.digest)
    assert len(digests) == 1


def test_a_failed_start_names_the_seed_and_leaves_nothing_replaced(config: Path) -> None:
    before = time.time, os.urandom, random.getstate()
    simulation = Simulation(config, seed=5, settings=[f"agents.0.class={__name__}:Broken"])
    with pytest.raises(LookupError, match=r"no luck\nReplay this simulation with seed=5"), simulation:
        pass
    assert (time.time, os.urandom, random.getstate()) == before


def test_mistakes_are_explained(config: Path) -> None:
    with pytest.raises(ConfigError, match="do not apply to the store transport"):
        Simulation(config, faults=Faults(message_loss=0.1), settings=["transport.use=store"])
    with Simulation(config) as simulation:
        with pytest.raises(ValueError, match=r"no process 2: \[run\] processes is 2"):
            simulation.crash(2)
        with pytest.raises(AttributeError, match=r"Did you mean .heard"):
            simulation.table("herd")
        with pytest.raises(TimeoutError, match="after 1 virtual seconds"):
            simulation.run_until(lambda: False, timeout_sec=1)
        with pytest.raises(RuntimeError, match="another simulation is running"), Simulation(config):
            pass
    with pytest.raises(RuntimeError, match="is not running"):
        simulation.run(1)
    with pytest.raises(RuntimeError, match="runs only once"), simulation:
        pass


def test_simulated_threads_sleep_side_by_side_and_real_ones_keep_the_real_time() -> None:
    async def sleep() -> tuple[float, float]:
        await asyncio.gather(asyncio.to_thread(time.sleep, 3600), asyncio.to_thread(time.sleep, 3600))
        with ThreadPoolExecutor() as real:
            return time.monotonic(), real.submit(time.monotonic).result()

    began = time.monotonic()
    virtual, real = run_in_virtual_time(sleep())
    assert round(virtual) == 3600
    assert began <= real <= time.monotonic()


def test_timers_do_not_fire_early_where_the_real_clock_is_coarse(monkeypatch: pytest.MonkeyPatch) -> None:
    async def sleep() -> float:
        asyncio.get_running_loop().call_later(0.001, lambda: None)
        await asyncio.sleep(0.01)
        return time.monotonic()

    monkeypatch.setattr(time, "get_clock_info", lambda _: SimpleNamespace(resolution=1 / 64))  # as on Windows
    assert run_in_virtual_time(sleep()) == pytest.approx(0.01, abs=1e-4)


def test_what_would_wait_forever_or_for_the_real_world_fails() -> None:
    with pytest.raises(RuntimeError, match="deadlock"):
        run_in_virtual_time(asyncio.Event().wait())
    with pytest.raises(RuntimeError, match="use a fake"):
        run_in_virtual_time(asyncio.open_connection("127.0.0.1", 9))


def test_garbage_is_collected_at_the_same_moment_whatever_the_process_has_allocated(config):
    def moment_of_collection(allocations):
        with Simulation(config) as simulation:
            cycle = Talker.__new__(Talker)
            cycle.itself = cycle
            moments = []
            weakref.finalize(cycle, lambda: moments.append(time.monotonic()))
            del cycle
            kept = [[] for _ in range(allocations)]
            simulation.run_until(lambda: moments)
        assert len(kept) == allocations
        return moments[0]

    assert moment_of_collection(0) == moment_of_collection(100_000)
    assert gc.isenabled()


def test_the_digest_is_the_same_on_another_host_and_build(config, monkeypatch):
    program = config.with_name("program_on_two_hosts.py")
    program.write_text(f"{PROGRAM}\napp.pool('team').add(double)")  # the store also has the host of a member
    digests = set()
    for place in ("laptop", "ci"):
        monkeypatch.setattr(platform, "node", lambda place=place: place)
        monkeypatch.setenv("CONVERGE_BUILD", place)
        with Simulation(program) as simulation:
            task_id = simulation.tasks.submit(Task(required_capabilities=["add"], inputs={"a": 1, "b": 2}))
            simulation.run(4)
            assert (platform.node(), os.environ["CONVERGE_BUILD"]) == (place, place)  # for the user's code
        assert simulation.tasks.wait(task_id, 0).result == 3
        digests.add(simulation.digest)
    assert len(digests) == 1
