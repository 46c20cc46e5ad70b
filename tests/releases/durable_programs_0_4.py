"""More programs like those of durable_programs.py, which need version 0.4. They run under releases since e29b501."""

import os
from unittest.mock import patch

from converge.app import App, changed, receive, tool
from converge.coordination.approvals import Approvals
from converge.core.task import TaskState
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall, once
from converge.inspection import StoreView
from tests.releases.durable_programs import Program
from tests.releases.samples import until


def why(store, task_id):
    view = StoreView(store)
    return view.sentence(view.task(task_id))


class Holidays(Program):
    """Workflows have booked a room in a step and a seat in a subtask, and each has a compensation.

    Two wait for an event. One was cancelled, and is between its two compensations. One has failed, and is compensated.
    """

    NAMES = ("confirmed", "called off", "cancelled", "failed")

    def define(self):
        @self.app.step
        async def free_room(name: str, result: str | None) -> None:
            if name == "cancelled":
                await self.hang_until_the_upgrade()
            self.do(f"{name}: free {result}")

        @self.app.step(name="book_room", compensate=free_room)
        async def reserve_room(name: str) -> str:
            self.do(f"{name}: book room")
            return "room 7"

        @self.app.step
        async def free_seat(name: str, result: str | None) -> None:
            self.do(f"{name}: free {result}")

        @self.app.task(compensate=free_seat)
        async def book_seat(name: str) -> str:
            self.do(f"{name}: book seat")
            return "seat 3"

        @self.app.step
        async def charge(name: str) -> None:
            if not self.is_upgraded:
                raise ConnectionError("the bank is closed")
            self.do(f"{name}: charge")

        @self.app.workflow
        async def holiday(name: str) -> list:
            booked = [changed("flights"), await reserve_room(name), await book_seat.submit(name)]
            await receive("confirm")
            await charge(name)
            return booked

        self.holiday = holiday

    def effects_of(self, name):
        return [effect.removeprefix(f"{name}: ") for effect in self.effects if effect.startswith(f"{name}: ")]

    def is_cleaned_up(self, name):
        cleanup = self.app.tasks.get_task(f"{self.saved(name)}~cleanup")
        return cleanup is not None and cleanup.state is TaskState.COMPLETED

    async def begin(self):
        handles = {}
        for name in self.NAMES:
            handles[name] = await self.save_id(name, self.holiday.submit(name))
            await until(lambda name=name: "'confirm'" in why(self.store, handles[name].id))
        await handles["failed"].send("confirm")
        self.app.tasks.cancel_task(handles["cancelled"].id)
        await until(lambda: self.is_stuck and self.is_cleaned_up("failed"))


class Deploys(Program):
    """A workflow has got its event under a deploy that does not fit it, and waits for code that does."""

    def define(self):
        if self.is_upgraded:  # before, the workers of this app must leave the workflow alone
            self.publish = self.define_on(self.app, first_step="proofread")

    def define_on(self, app, first_step):
        @app.step(name=first_step)
        async def prepare() -> None:
            self.do(first_step)

        @app.workflow
        async def publish() -> str:
            await prepare()
            return await receive("title", str)

        return publish

    async def begin(self):
        app = App(self.store)
        publish = self.define_on(app, first_step="proofread")
        async with app.workers():
            handle = await self.save_id("publish", publish.submit())
            await self.parked(handle)
        deployed = App(self.store)
        publish = self.define_on(deployed, first_step="translate")
        with patch.dict(os.environ, CONVERGE_BUILD="2"):  # the files are the same, so only the build tells the deploy
            async with deployed.workers():
                await publish.handle(handle.id).send("title", "On tea")
                await until(lambda: "code that fits" in why(self.store, handle.id))


class Support(Program):
    """A chat was handed over to a specialist, who has answered once. Now the specialist's tool waits for a person."""

    def define(self):
        @tool(approval=True)
        async def pay_back(order: str) -> str:
            """Pay an order back."""
            self.do(f"pay back {order}")
            return "paid"

        def triage(messages):
            self.do("triage")
            return Reply("", (ToolCall("call-1", "transfer_to_billing", {}),), finish="tool_calls")

        def billing(messages):
            self.do("billing")
            if messages[-1].role == "user" and "A7" in messages[-1].content:
                call = ToolCall("call-2", "pay_back", {"order": "A7"})
                return Reply("", (call,), finish="tool_calls")
            said = " ".join(message.content for message in messages if message.role == "user")
            return Reply(" ".join(word for word in ("invoice", "A7", "thanks") if word in said))

        self.triage = self.app.add("triage", LLMAgent, ScriptedProvider(triage), handoffs={"billing": "Refunds."})
        self.app.add("billing", LLMAgent, ScriptedProvider(billing), tools=[pay_back], handoffs=["triage"])

    def requests(self):
        return [request for request in Approvals(self.store).waiting() if "pay_back" in request.about]

    async def begin(self):
        chat = self.triage.options(session="ann")
        await (await self.save_id("first", chat.submit("My invoice is wrong.")))
        await self.save_id("second", chat.submit("Refund A7."))
        await until(self.requests)


class Groceries(Program):
    """A task without a journal has called a tool that is marked with `once`, and was then interrupted."""

    def define(self):
        async def buy(item: str) -> str:
            self.do(f"buy {item}")
            return f"{item} from {'the present code' if self.is_upgraded else 'the release'}"

        @self.app.task
        async def groceries() -> list[str]:
            tea = await once(buy)("tea")
            await self.hang_until_the_upgrade()
            return [tea, await once(buy)("jam")]

        self.groceries = groceries

    async def begin(self):
        await self.save_id("groceries", self.groceries.submit())
        await until(lambda: self.is_stuck)


PROGRAMS = [Holidays, Deploys, Support, Groceries]
