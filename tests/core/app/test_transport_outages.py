"""Workflows on a transport that is down for long, and answers that a transport refuses."""

import asyncio
import time

import pytest

from converge.app import AnswerFailed, App, Member
from converge.core.errors import OutcomeUnknown
from converge.network.errors import Undeliverable
from converge.network.transport.local import LocalTransport

OUTAGE_SEC = 150  # longer than the timeouts, and than the replay window


class Server:
    down_since = None
    delivers_when_down = False  # only its confirmations get lost
    is_full = False

    def fail(self, seconds=OUTAGE_SEC):
        self.down_since = time.time()
        asyncio.get_running_loop().call_later(seconds, setattr, self, "down_since", None)


@pytest.fixture
def server(converge_sandbox, monkeypatch):
    """Makes the local transport depend on a server, as a real one cannot run in virtual time."""
    server = Server()

    async def send(transport, message, send=LocalTransport.send):
        if server.down_since is not None and server.delivers_when_down:
            await send(transport, message)
            raise Undeliverable(message.recipient, "no reply") from OutcomeUnknown("no reply")
        if server.down_since is not None or server.is_full:
            await asyncio.sleep(1)
            raise Undeliverable(message.recipient, "the server takes nothing")
        await send(transport, message)

    monkeypatch.setattr(LocalTransport, "send", send)
    monkeypatch.setattr(LocalTransport, "down_since", property(lambda _: server.down_since))
    return server


@pytest.mark.soak_except("before-1-False", "during-1-False", "during-160-True")
@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize(("begins", "work_sec"), [("before", 1), ("during", 1), ("during", OUTAGE_SEC + 10)])
async def test_a_question_of_a_workflow_is_answered_once(server, begins, work_sec, is_remote, caplog):
    app = App(transport="local")
    calls = []

    @app.agent
    async def stock() -> int:
        calls.append(1)
        if begins == "during":
            server.fail()
        await asyncio.sleep(work_sec)
        return 7

    @app.workflow
    async def order() -> int:
        return await stock.ask()

    async with app.workers():
        if is_remote:
            stock._here = None
        if begins == "before":
            server.fail()
        handle = order.submit()
        assert await handle == 7
        await asyncio.sleep(10)
    assert calls == [1]
    assert caplog.text.count(f"task {handle.id} waits for the transport") == 1


async def test_only_a_workflow_waits_and_only_for_an_outage(server):
    app = App(transport="local")

    @app.agent(timeout=5)
    async def slow() -> None:
        await asyncio.sleep(100)

    @app.workflow
    async def order() -> str:
        try:
            return await slow.ask()
        except (TimeoutError, Undeliverable) as error:
            return type(error).__name__

    async with app.workers():
        server.fail(10)
        with pytest.raises(Undeliverable):
            await slow.ask()
        assert await order.submit() == "TimeoutError"
        server.is_full = True
        assert await order.submit() == "Undeliverable"


def shop(seen, each):
    app = App(transport="local")
    sold = app.topic("sold", str)

    @sold.subscribe(each=each)
    async def first(event: str) -> None:
        seen.append("first")

    @sold.subscribe(each="machine")
    async def second(event: str) -> None:
        seen.append("second")

    @app.workflow
    async def sell() -> None:
        await sold.publish("tea")

    return app, sell


@pytest.mark.parametrize("each", ["machine", "deployment"])
async def test_an_event_of_a_workflow_reaches_everybody_once(server, each):
    seen = []
    app, sell = shop(seen, each)
    async with app.workers():
        server.fail()
        await sell.submit()
        await asyncio.sleep(1)
    assert sorted(seen) == ["first", "second"]


async def test_publish_does_not_raise_if_an_earlier_try_may_have_arrived(server):
    seen = []
    app, sell = shop(seen, "machine")
    async with app.workers():
        server.delivers_when_down = True
        server.is_full = True
        server.fail(2)
        await sell.submit()
    assert sorted(seen) == ["first", "second"]


class ByStore(Member):
    def vote(self, question, options):
        return "yes"

    def bid(self, item):
        return 5


class ByMessage(ByStore):
    def decide(self, messages, tasks):
        return super().decide(messages, tasks)


@pytest.mark.parametrize("member", [ByStore, ByMessage])
async def test_a_poll_waits_only_for_members_that_need_the_transport(server, member):
    app = App(transport="local")
    board = app.pool("board", governance="democratic")
    board.add(app.add("ann", member))

    @app.workflow
    async def decide() -> list:
        option, sale = await asyncio.gather(board.vote("ok?", ["yes", "no"]), board.auction("tea"))
        return [option, sale.price]

    async with app.workers():
        server.fail()
        assert await decide.submit() == ["yes", 5]
        assert (server.down_since is None) == (member is ByMessage)


@pytest.mark.soak_except("262044-store", "2000000-local")
@pytest.mark.parametrize("transport", ["local", "store"])
@pytest.mark.parametrize("size", [256 * 1024 - 100, 2_000_000])
async def test_an_answer_that_is_too_large_is_an_error_at_the_asker(converge_sandbox, transport, size):
    app = App(transport=transport)
    calls = []

    @app.agent(timeout=1)
    async def report() -> str:
        calls.append(1)
        return "x" * size

    async with app.workers():
        with pytest.raises(AnswerFailed, match=r"report: it has run, but its answer could not be sent: .*\d+ bytes"):
            await report.ask()
    async with app.workers():
        await asyncio.sleep(30)
    assert calls == [1]
