"""A shop that uses most features, and its daily business. Each day has new users and new ids."""

import asyncio
import base64
from datetime import timedelta

import httpx
import pytest

from converge.app import (
    App,
    Limit,
    Member,
    Table,
    TaskFailed,
    Turn,
    answer,
    current_journal,
    emit,
    negotiate,
    recall,
    receive,
    remember,
    restart,
    set_state,
    sleep,
    tool,
)
from converge.chat import ChatUser, chat_api
from converge.coordination.approvals import Approvals
from converge.core.agent import Agent
from converge.core.decisions import SendMessage
from converge.core.message import Message
from converge.core.task import Task
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

DAY = 86_400
LARGE = "a large input " * 500
MAY = {
    "recall": {},
    "remember": {},
    "cancel_order": {},
    "consult": {},
    "refund": {"euros": {"max": 50, "total": 80, "per": DAY}},
}
BUDGET = {"requests": 200, "per": DAY}


class Bidder(Member):
    def vote(self, question: str, options: list[str]) -> str:
        return options[0]

    def bid(self, item: str) -> float:
        return 4.0


class Pest(Agent):
    """Sends itself a message that it cannot handle, once for each start. That becomes a dead letter."""

    has_sent = False

    def decide(self, messages, tasks):
        if messages:
            raise ValueError("unreadable")
        if self.has_sent:
            return []
        self.has_sent = True
        return [SendMessage(Message(sender=self.id, recipient=self.id))]


def think(messages):
    last = messages[-1]
    if last.role == "tool" or "Cancel" not in last.content:
        return "Done."
    calls = [
        ToolCall("1", "cancel_order", {"order": 7}),
        ToolCall("2", "refund", {"euros": 5}),
        ToolCall("3", "refund", {"euros": 900}),  # which the grant refuses
        ToolCall("4", "remember", {"about": "diet", "fact": "no walnuts"}),
        ToolCall("5", "consult", {"question": "Is that right?"}),
    ]
    return Reply("", tuple(calls))


def login(request):
    return ChatUser(request.headers["x-user"], may=MAY, budget=BUDGET)


async def fails(handle):
    with pytest.raises(TaskFailed):
        await handle


class Shop:
    def __init__(self, app: App):
        self.app = app
        self.failed_once = set()
        self.add_tasks()
        self.add_workflows()
        self.add_agents()
        self.add_teams()

    def fail_once(self, name):
        if name not in self.failed_once:
            self.failed_once.add(name)
            raise ConnectionError(name)

    def add_tasks(self):
        app = self.app
        orders = app.topic("orders", str)

        @app.task(index=["text"])
        async def echo(text: str) -> str:
            return text

        @app.task(retries=1)
        async def broken(text: str) -> None:
            raise KeyError(text)

        @app.task
        async def flaky(name: str) -> None:
            self.fail_once(name)

        @app.task(limits=[Limit(running=1, per="tenant"), Limit(per_second=5, per="tenant"), Limit(running=9)])
        async def export(tenant: str) -> None:
            await asyncio.sleep(0.1)

        @app.task
        async def hang() -> None:
            await emit("started")
            await asyncio.sleep(DAY)

        @app.task
        async def place(order: str) -> None:
            await orders.publish(order)

        @orders.subscribe(each="deployment")
        async def invoice(order: str) -> None: ...

        @orders.subscribe(each="machine")
        async def refresh(order: str) -> None: ...

        @app.every(DAY)
        async def report() -> None: ...

        self.echo = echo
        self.broken = broken
        self.flaky = flaky
        self.export = export
        self.hang = hang
        self.place = place

    def add_workflows(self):
        app = self.app

        @app.step
        async def pay_back() -> None: ...

        @app.step(compensate=pay_back)
        async def charge() -> None: ...

        @app.workflow
        async def order(user: str) -> None:
            await charge()
            await self.echo.submit(LARGE)
            await self.echo.options(key=f"shared by {user}").submit(user)
            await self.echo.options(detached=True).submit(user).stored()
            await emit("charged")
            await set_state("charged")
            await current_journal().save_session([user])
            await answer("address", str.upper)
            await receive("confirm")
            await sleep("trial", timedelta(days=10))

        @app.workflow
        async def doomed(user: str) -> None:
            await charge()
            await self.broken.submit(user)

        @app.workflow
        async def abandoned() -> None:
            await charge()
            await emit("charged")
            await self.echo.options(delay=DAY).submit("never")

        @app.workflow
        async def countdown(left: int) -> None:
            await self.echo.submit("tick")
            if left:
                await restart(left - 1)

        @app.workflow
        async def fulfil(user: str) -> None:
            await charge()
            await self.place.submit(user)

        @app.task(retries=1)
        async def on_order(user: str) -> None:
            await fulfil.submit(user)
            await self.expert.ask("Is it in stock?")
            self.fail_once(f"mail to {user}")

        @app.workflow
        async def ledger() -> None:
            entry = await receive("entry", str)
            await self.echo.submit(entry)
            await set_state(entry)
            await emit(entry)
            await restart()

        self.order = order
        self.doomed = doomed
        self.abandoned = abandoned
        self.countdown = countdown
        self.on_order = on_order
        self.ledger = ledger

    def add_agents(self):
        app = self.app
        unlimited = {"requests_per_minute": None}
        self.expert = app.add("expert", LLMAgent, ScriptedProvider(think), budget=unlimited)

        @tool
        async def refund(euros: int) -> str:
            """Pay the customer back."""
            return "paid"

        @tool(approval=True)
        async def cancel_order(order: int) -> str:
            """Cancel an order."""
            return "cancelled"

        @tool
        async def consult(question: str) -> str:
            """Ask the expert."""
            return await self.expert.ask(question)

        @app.agent
        async def stock(item: str) -> int:
            return 12

        tools = [refund, cancel_order, consult, recall, remember]
        self.desk = app.add("desk", LLMAgent, ScriptedProvider(think), tools=tools, budget=unlimited)
        self.web = chat_api(app, self.desk, user=login, may_delete=True)
        self.stock = stock
        app.add("pest", Pest)

    def add_teams(self):
        app = self.app
        panel = app.pool("panel", governance="democratic")
        panel.add(app.add("bidder", Bidder))

        @app.task
        async def seller(table: Table[int]) -> Turn[int]:
            return Turn("offer", 90)

        @app.task
        async def buyer(table: Table[int]) -> Turn[int]:
            return Turn("accept")

        @app.workflow(budget={"requests": 5})
        async def decide(question: str) -> None:
            assert await panel.vote(question, ["yes", "no"]) == "yes"
            assert await panel.auction(question)
            assert (await negotiate(question, int, [seller, buyer])).agreed == 90
            await self.expert.ask(question)

        self.decide = decide

    async def do_business(self, day):
        """Do a third of the kinds of work, so that each comes round every third day."""
        user = f"user-{day}"
        if day % 3 == 0:
            await self.run_tasks(user)
            await self.decide.submit(f"Shall we serve {user}?")
        elif day % 3 == 1:
            await self.run_workflows(user)
        else:
            await self.ask_agents(user)
            await self.chat(f"visitor-{day}")
        self.change_schedules(day)

    async def run_tasks(self, user):
        tasks = self.app.tasks
        await self.echo.options(key=user, user=user).submit(LARGE + user)
        await self.echo.options(delay=2, deadline=3600).submit(user)
        await fails(self.echo.options(delay=60, deadline=1).submit(user))
        await fails(self.broken.submit(user))
        await self.export.submit_many([user, user])
        await self.echo.options(session=user).submit_many(["first", "second"])

        flaky = self.flaky.submit(user)
        await fails(flaky)
        await self.flaky.handle(tasks.requeue(flaky.id))

        hanging = self.hang.submit()
        async for _ in hanging.stream():
            hanging.cancel()
            break

        first = Task(required_capabilities=["echo"], inputs={"text": user})
        second = Task(required_capabilities=["echo"], inputs={"text": user}, depends_on=[first.id])
        tasks.submit_many([first, second])
        await self.echo.handle(second.id)

    async def run_workflows(self, user):
        order = self.order.options(user=user, session=user).submit(user)
        assert await order.ask("address", "oslo") == "OSLO"
        await order.send("confirm", key=user)
        await order.send("never received")

        abandoned = self.abandoned.submit()
        async for _ in abandoned.stream():
            abandoned.cancel()
            break

        await fails(self.doomed.submit(user))
        await self.countdown.submit(2)
        await self.on_order.submit(user)
        ledger = await self.ledger.options(key="the only one").submit().stored()
        await ledger.send("entry", user)

    async def ask_agents(self, user):
        desk = self.desk.options(user=user, session=user, may=MAY, budget=BUDGET)
        turn = asyncio.ensure_future(desk.ask("Cancel my order."))
        approvals = Approvals(self.app.tasks.store)
        await asyncio.sleep(3)  # in virtual time, so the agent has asked by then
        (request,) = approvals.waiting()
        approvals.approve(request.id, by="carol")
        assert await turn == "Done."
        assert await desk.ask("Thanks.") == "Done."
        assert await self.stock.ask("tea") == 12
        self.app.tasks.revoke_grants(user)

    async def chat(self, user):
        url = "data:application/pdf;base64," + base64.b64encode(f"%PDF {user} {LARGE}".encode()).decode()
        parts = [{"type": "text", "text": "Read this."}, {"type": "file", "mediaType": "application/pdf", "url": url}]
        transport = httpx.ASGITransport(self.web)
        async with httpx.AsyncClient(transport=transport, base_url="http://shop", headers={"x-user": user}) as client:
            for thread in "kept", "deleted":
                body = {"id": thread, "message": {"id": "first", "role": "user", "parts": parts}}
                assert "Done." in (await client.post("/chat", json=body)).text
            (await client.delete("/chat/deleted")).raise_for_status()

    def change_schedules(self, day):
        """A user gets a daily digest, and the user of two days ago gives it up."""
        self.echo.options(user=f"reader-{day}").schedule(f"digest-{day}").set(DAY, "digest")
        if day >= 2:
            self.echo.schedule(f"digest-{day - 2}").delete()
