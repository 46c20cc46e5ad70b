"""More programs like those of durable_programs.py, which need version 0.5. They run under releases since 61b7eda.

write_durable.py leaves `PROGRAMS` half done. write_store.py runs `FINISHED_PROGRAMS`, which leave no task open.
"""

import json
from dataclasses import dataclass
from datetime import timedelta

import httpx

from converge.app import (
    App,
    Need,
    Table,
    Turn,
    answer,
    current_call,
    current_journal,
    negotiate,
    receive,
    set_state,
    tool,
)
from converge.chat import ChatUser, chat_api
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from tests.releases.durable_programs import Program
from tests.releases.samples import DAY, until

QUICK_ALERTS = {"CONVERGE_ALERTS__INTERVAL_SEC": "0.05"}
PDF_URL = "data:application/pdf;base64,JVBERi0xLjQgYSByZWNlaXB0"


def app_on(store):
    """The store knows a receiver by the module that has made its app, so the writer and the tests both call this."""
    return App(store)


def call_tool(name, **arguments):
    return Reply("", (ToolCall("call-1", name, arguments),), finish="tool_calls")


def chunks_of(response):
    lines = response.text.splitlines()
    return [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: {")]


def text_of(chunks):
    return "".join(chunk["delta"] for chunk in chunks if chunk["type"] == "text-delta")


def approval_in(chunks):
    (approval_id,) = [chunk["approvalId"] for chunk in chunks if chunk["type"] == "tool-approval-request"]
    return approval_id


class Totals(Program):
    """Ann has used 50 of a session's total, and Bob 50 of a day's. Each was then refused 50 more."""

    def define(self):
        @tool
        async def give_credit(euros: int) -> str:
            """Give the customer credit."""
            self.do(f"{current_call().user} gets {euros}")
            return "given"

        def obey(messages):
            last = messages[-1]
            return last.content if last.role == "tool" else call_tool("give_credit", euros=int(last.content))

        cashier = self.app.add("cashier", LLMAgent, ScriptedProvider(obey), tools=[give_credit])
        self.chats = [
            cashier.options(user="ann", session="till", may={"give_credit": {"euros": {"total": 80}}}),
            cashier.options(user="bob", may={"give_credit": {"euros": {"total": 80, "per": DAY}}}),
        ]

    async def begin(self):
        for chat in self.chats:
            await chat.ask("50")
            await (await self.save_id("refused", chat.submit("50")))


class Digests(Program):
    """Three users have an hourly schedule. Bob's is paused, and Cy's grants are revoked."""

    def define(self):
        @self.app.task
        async def digest(topic: str) -> None:
            self.do(f"{topic} for {current_call().user}")

        self.digest = digest

    async def begin(self):
        for user in ("ann", "bob", "cy"):
            self.digest.options(user=user).schedule(user).set("5 * * * *", "news", timezone="Europe/Berlin")
        self.digest.schedule("bob").pause()
        self.app.tasks.revoke_grants("cy")


class Carts(Program):
    """A workflow has saved a state for its session."""

    def define(self):
        @self.app.workflow
        async def add_to_cart(item: str) -> list[str]:
            items = [*(await current_journal().load_session() or []), item]
            await current_journal().save_session(items)
            return items

        self.add = add_to_cart.options(session="cart", user="ann")

    async def begin(self):
        await self.add.submit("tea")


class Threads(Program):
    """A thread of `chat_api` has one turn, with a file."""

    AGENT = "concierge"

    def define(self):
        @tool(approval=True)
        async def cancel_booking(booking: str) -> str:
            """Cancel a booking."""
            self.do(f"cancel {booking} for {current_call().user}")
            return "cancelled"

        def reply(messages):
            if messages[-1].role == "user" and "B12" in messages[-1].content:
                return call_tool("cancel_booking", booking="B12")
            said = " ".join(message.content for message in messages if message.role == "user")
            files = sum(len(message.attachments) for message in messages)
            return " ".join([*(word for word in ("receipt", "B12", "thanks") if word in said), f"({files} file)"])

        agent = self.app.add(
            self.AGENT, LLMAgent, ScriptedProvider(reply), tools=[cancel_booking], memory={"files": 1_000}
        )
        user = ChatUser("ann", may=["cancel_booking"])
        self.api = chat_api(self.app, agent, user=lambda request: user, may_approve=["cancel_booking"])

    async def request(self, method, path, **options):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self.api), base_url="http://localhost") as client:
            response = await client.request(method, path, **options)
        assert response.status_code == 200, response.text
        return response

    async def post(self, message):
        """Return the chunks of the answer."""
        return chunks_of(await self.request("POST", "/chat", json={"id": "t1", "messages": [message]}))

    async def say(self, message_id, text, *parts):
        return await self.post({"id": message_id, "role": "user", "parts": [*parts, {"type": "text", "text": text}]})

    async def thread(self):
        return (await self.request("GET", "/chat/t1")).json()

    async def begin(self):
        await self.say("m1", "My receipt.", {"type": "file", "mediaType": "application/pdf", "url": PDF_URL})
        self.save("thread", await self.thread())


class Pager(Program):
    """A receiver was told that `import_stock` has failed. It was down for the notice of `export_stock`."""

    def define(self):
        @self.app.task
        async def import_stock() -> None:
            raise KeyError("tea")

        @self.app.task
        async def export_stock() -> None:
            raise KeyError("jam")

        @self.app.on_need
        async def page(need: Need) -> None:
            if "export_stock" in need.text and not self.is_upgraded:
                self.save("unsent", need.notice_id)
                raise ConnectionError("the pager is down")
            if "_stock" in need.text:
                self.do(f"{'open' if need.is_open else 'resolved'}: {need.text}")
                self.last_notice_id = need.notice_id

        self.import_stock, self.export_stock = import_stock, export_stock

    async def begin(self):
        await self.save_id("import", self.import_stock.submit())
        await until(lambda: self.effects)
        self.export_stock.submit()
        await until(lambda: self.saved("unsent"))


class Buttons(Threads):
    """The thread's second turn has shown its user a request for approval."""

    AGENT = "porter"

    async def begin(self):
        await super().begin()
        self.save("approval", approval_in(await self.say("m2", "Cancel B12.")))
        self.save("thread", await self.thread())


class Payouts(Program):
    """Workflows have paid 50 of a total of 80, and wait. Then Eve's grants were revoked."""

    def define(self):
        @self.app.step
        async def pay_out(euros: int) -> None:
            self.do(f"{current_call().user} gets {euros}")

        @self.app.workflow
        async def payouts() -> None:
            await pay_out(50)
            while True:
                await pay_out(await receive("euros", int))

        self.payouts = payouts

    async def begin(self):
        for user in ("dee", "eve"):
            granted = self.payouts.options(user=user, may={"pay_out": {"euros": {"total": 80}}}, expires=DAY)
            await self.parked(await self.save_id(user, granted.submit()))
        self.app.tasks.revoke_grants("eve")


class Rollouts(Program):
    """One call of a function's session runs, and two wait for their turn."""

    def define(self):
        @self.app.task
        async def roll_out(version: int) -> None:
            await self.hang_until_the_upgrade()
            self.do(f"version {version}")

        self.roll_out = roll_out

    async def begin(self):
        for version in range(3):
            await self.save_id(version, self.roll_out.options(session="web-1").submit(version))
        await until(lambda: self.is_stuck)


@dataclass
class Delivery:
    city: str


class Moves(Program):
    """A workflow shows a state. It has accepted one question and refused another."""

    def define(self):
        @self.app.step
        async def relabel(city: str) -> None:
            self.do(f"label {city}")

        @self.app.workflow
        async def delivery() -> None:
            state = Delivery("Oslo")

            async def move(city: str) -> str:
                if city == "Atlantis":
                    raise ValueError("we do not ship there")
                await relabel(city)
                before, state.city = state.city, city
                return f"from {before} to {city}"

            while True:
                await set_state(state)
                await answer("move", move, timeout=timedelta(days=1))

        self.delivery = delivery

    async def begin(self):
        handle = await self.save_id("delivery", self.delivery.submit())
        await handle.ask("move", "Rome", key="first")
        try:
            await handle.ask("move", "Atlantis")
        except ValueError:
            await self.parked(handle)


class Haggling(Program):
    """Each party of a negotiation has made an offer, and the seller is in its second turn."""

    def define(self):
        @self.app.task
        async def seller(table: Table[int]) -> Turn[int]:
            if table.offer is None:
                self.do("seller offers")
                return Turn("offer", 120)
            await self.hang_until_the_upgrade()
            self.do(f"seller accepts {table.offer}")
            return Turn("accept")

        @self.app.task
        async def buyer(table: Table[int]) -> Turn[int]:
            self.do("buyer offers")
            return Turn("offer", 95)

        @self.app.workflow
        async def haggle() -> int | None:
            return (await negotiate("40 chairs", int, [seller, buyer], timeout=DAY)).agreed

        self.haggle = haggle

    async def begin(self):
        await self.save_id("haggle", self.haggle.submit())
        await until(lambda: self.is_stuck)


FINISHED_PROGRAMS = [Totals, Digests, Carts, Threads, Pager]
PROGRAMS = [Buttons, Payouts, Rollouts, Moves, Haggling]
