"""One message or one sender cannot take an agent of an app down."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from contextlib import closing

import pytest

from converge.app import App
from converge.core.identity import Identity
from converge.core.message import Message
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView
from converge.network.transport.local import LocalTransport
from converge.runtime.loop import AgentRuntime
from tests.core.runtime.conftest import until

PROGRAM = """
import asyncio, os, signal, time
from converge.app import App

app = App("sqlite:jobs.db")
news = app.topic("news", int)

def handle(who, n):
    time.sleep(0.05)
    if n == 2 and who == os.environ["VICTIM"]:
        os.kill(os.getpid(), signal.SIGKILL)
    with open("handled", "a") as file:
        print(who, n, file=file)

@app.agent
def clerk(n: int) -> None:
    handle("clerk", n)

@news.subscribe(each="machine")
def reader(n: int) -> None:
    handle("reader", n)

@news.subscribe(each="machine")
async def slow(n: int) -> None:
    await asyncio.sleep(0.3 * (n == 1))
    handle("slow", n)

@app.task(retries=0)
async def send() -> None:
    open("sent", "x").close()  # not again after the crash
    await asyncio.gather(*(call(n) for n in (1, 2, 3) for call in (news.publish, clerk.ask)))
"""


def is_settled(store):
    return store.list("dead-letter:") and not store.list("mail:")


@pytest.mark.soak
@pytest.mark.parametrize("victim", ["clerk", "reader"])
def test_a_message_that_kills_converge_run_becomes_a_dead_letter_and_no_other(victim, tmp_path):
    (tmp_path / "jobs.py").write_text(PROGRAM + "\nif __name__ == '__main__': send.options(key='once').submit()")
    (handled := tmp_path / "handled").touch()
    subprocess.run([sys.executable, "jobs.py"], cwd=tmp_path, check=True)
    innocent = {f"{who} {n}" for who in ("clerk", "reader", "slow") for n in (1, 2, 3)} - {f"{victim} 2"}
    command, crashes = [sys.executable, "-m", "converge.cli", "run", "jobs.py"], 0
    with closing(SQLiteStore(tmp_path / "jobs.db")) as store:
        while crashes < 8:
            with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"VICTIM": victim}) as run:
                try:
                    asyncio.run(until(lambda run=run: run.poll() is not None or is_settled(store)))
                finally:
                    run.terminate()
            if run.returncode != -signal.SIGKILL:
                break
            crashes += 1
        [(_, letter)] = StoreView(store).dead_letters()
        assert not store.list("deliveries:")
    assert (crashes, [*letter.message.payload.values()]) == (4, [2])
    assert set(handled.read_text().splitlines()) == innocent


async def test_askers_take_turns_at_a_plain_function():
    app, order, release = App(), [], threading.Event()

    @app.agent
    def clerk(who: str) -> None:
        release.wait(60)
        order.append(who)

    agent, greedy, modest = clerk.agent(Identity.generate()), Identity.generate(), Identity.generate()
    async with AgentRuntime(agent, LocalTransport(agent.id)), LocalTransport(greedy.fingerprint) as wire:
        for asker, who in [(greedy, "greedy")] * 20 + [(modest, "modest")]:
            await wire.send(Message(recipient=agent.id, payload={"who": who}).sign(asker))
        await until(lambda: len(agent._jobs) == 21)
        release.set()
        await until(lambda: len(order) == 21)
    assert order.index("modest") == 1
