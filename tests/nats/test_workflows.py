"""Workflows and answers on a NATS server that fails."""

import asyncio
import shutil
import signal

import pytest
from local_nats import LocalNats

from converge.app import AnswerFailed, App, Member
from converge.network.errors import Undeliverable
from tests.nats.connecting import restarted_after_a_panic, until

pytestmark = pytest.mark.usefixtures("needs_nats")


class ByMessage(Member):
    def decide(self, messages, tasks):
        return super().decide(messages, tasks)

    def vote(self, question, options):
        return "yes"

    def bid(self, item):
        return 5


@pytest.mark.soak
@pytest.mark.parametrize("failure", ["crash", "wipe", "hang"])
async def test_a_workflow_waits_for_nats_and_does_everything_once(failure, caplog):
    seen = []
    is_down = asyncio.Event()
    with LocalNats() as server:
        app = App(transport={"use": "nats", "url": server.url, "timeout_sec": 1})
        sold = app.topic("sold", str)
        board = app.pool("board", governance="democratic")
        board.add(app.add("ann", ByMessage))

        @sold.subscribe(each="machine")
        async def show(event: str) -> None:
            seen.append(event)

        @app.agent(timeout=5)
        async def stock(item: str) -> str:
            seen.append(item)
            await is_down.wait()
            return item

        @app.workflow
        async def early() -> str:
            return await stock.ask("early")

        @app.workflow
        async def late() -> list:
            vote = board.vote("ok?", ["yes", "no"], timeout=5)
            auction = board.auction("tea", timeout=5)
            *results, sale = await asyncio.gather(stock.ask("late"), sold.publish("event"), vote, auction)
            return [*results, sale.price]

        async with app.workers(), restarted_after_a_panic(server), asyncio.timeout(60):
            first = early.submit()
            await until(lambda: seen)
            if failure == "hang":
                server._process.send_signal(signal.SIGSTOP)
            else:
                server.crash()
            is_down.set()
            second = late.submit()
            with pytest.raises(Undeliverable):
                await sold.publish("outside a workflow")
            await asyncio.sleep(12)  # beyond every timeout
            if failure == "wipe":
                shutil.rmtree(server.folder / "data")
            if failure == "hang":
                server._process.send_signal(signal.SIGCONT)
            else:
                server.start()
            assert await first == "early"
            assert await second == ["late", None, "yes", 5]
            await until(lambda: "event" in seen)
    assert sorted(seen) == ["early", "event", "late"]
    assert f"task {second.id} waits for the transport" in caplog.text
    assert ("lost data" in caplog.text) == (failure == "wipe")


async def test_an_answer_over_max_payload_is_an_error_at_the_asker():
    calls = []
    with LocalNats("max_payload: 4096") as server:
        app = App(transport={"use": "nats", "url": server.url})

        @app.agent
        async def report(size: int) -> str:
            calls.append(size)
            return "x" * size

        async with app.workers():
            with pytest.raises(AnswerFailed, match=r"its answer could not be sent: .* raise its max_payload"):
                await report.ask(5000)
            assert await report.ask(1) == "x"
    assert calls == [5000, 1]
