"""More programs like those of durable_programs.py, which need version 0.8. They run under releases since 76ac729.

write_durable.py leaves `PROGRAMS` half done. write_store.py runs `FINISHED_PROGRAMS`, which leave no task open.
"""

import asyncio
import json
import os
from contextlib import suppress
from unittest.mock import patch

from langgraph.func import entrypoint, task
from pydantic_ai import ModelRetry

from converge.app import App, Limit, TaskFailed, current_call, receive, tool
from converge.app._options import user_budget_id
from converge.chat import chat_api
from converge.extensions.llm import LLMAgent, OpenAIProvider, Reply, ScriptedProvider, ToolCall, page_tool
from converge.extensions.llm.errors import ContextFull
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from tests.core.app.workflows.stand_in_tracers import tracing
from tests.releases.agent_kinds import ADD_AGENT, add_llm_agent, add_pydantic_ai
from tests.releases.durable_programs import Program
from tests.releases.programs_0_5 import Threads, call_tool, chunks_of
from tests.releases.programs_0_6 import words_in
from tests.releases.programs_0_7 import Interrupted
from tests.releases.samples import DAY, VERSION, until


class Vendor(LoopbackServer):
    """Calls `find_seat` unless the prompt has a result, and else answers with that result."""

    def respond(self, seen):
        results = [message["content"] for message in seen.body["messages"] if message["role"] == "tool"]
        calls = () if results else (("call-1", "find_seat", {}),)
        finish = "tool_calls" if calls else "stop"
        reply = Completion(seen.body["model"], " ".join(results), calls, finish, input_tokens=100, output_tokens=20)
        if seen.body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream")
        return Raw(json.dumps(reply.whole()).encode())


class EarlierCalls(Program):
    """A session has the call of its first turn, and its last use as its rank. Only a vendor is shown such a call."""

    def define(self):
        @tool
        async def find_seat() -> str:
            """Find a free seat."""
            self.do("find")
            return "Seat 14C"

        self.find_seat = find_seat

    async def ask(self, text):
        """The agent has an app of its own, because it can be added only once the vendor has a port."""
        app = App(self.store)
        with Vendor() as vendor, patch.dict(os.environ, NO_PROXY="127.0.0.1"):
            provider = OpenAIProvider("none", "gpt-5.4", base_url=f"{vendor.root}/v1")
            usher = app.add("usher", LLMAgent, provider, tools=[self.find_seat])
            async with app.workers():
                return await usher.options(user="tom", session="seats").ask(text)

    async def begin(self):
        await self.ask("A seat, please.")


class Warnings(Program):
    """The rerun of a workflow has paid another amount than its first run, and has warned of that."""

    def define(self):
        @self.app.step
        async def tip(euros: int) -> None:
            self.do(f"tip {euros}")

        @self.app.workflow
        async def thank() -> None:
            await tip(1 + len(self.effects))

        @self.app.task(retries=1, backoff=0)
        async def dine() -> None:
            await thank.submit()
            if len(self.effects) == 1:
                raise ConnectionError("the receipt was lost")

        self.dine = dine

    async def begin(self):
        await (await self.save_id("dine", self.dine.submit()))


class Refusals(Interrupted):
    """A task has gone on after two replies with only refused calls, so it is closed to 0.7."""

    def define(self):
        @tool
        async def wire() -> str:
            """Pay by wire."""
            self.do_with_key("wire")
            await self.hang_until_the_upgrade()
            return "wired"

        def reply(messages):
            self.do("model")
            if "wired" in messages[-1].content:
                return "Done."
            replies = sum(message.role == "assistant" for message in messages)
            return call_tool("wire" if replies == 2 else f"unknown_{replies}")

        self.agent = self.app.add("guesser", LLMAgent, ScriptedProvider(reply), tools=[wire])


class LongReply(Interrupted):
    """A reply was cut off, and was asked for again with a higher limit. Its call of 28 kB closes the task to 0.6."""

    TEXT = "by train " * 3_111

    def define(self):
        @tool
        async def print_route(text: str) -> str:
            """Print a route."""
            self.do_with_key(f"print {len(text)}")
            await self.hang_until_the_upgrade()
            return "printed"

        def reply(messages):
            self.do("model")
            if messages[-1].role == "tool":
                return "Done."
            if self.effects == ["model"]:
                return Reply("First of all,", finish="length")
            return call_tool("print_route", text=self.TEXT)

        # The limit is raised only for a model that the price list knows.
        self.agent = self.app.add("router", LLMAgent, ScriptedProvider(reply, model="gpt-5.4"), tools=[print_route])


class LateSummary(Interrupted):
    """The vendor has refused a prompt as too long, so the step of that round has a summary too."""

    ROUNDS = 12

    def define(self):
        @tool
        async def read_ledger(page: int) -> str:
            """Read a page."""
            if page == self.ROUNDS - 1:
                await self.hang_until_the_upgrade()
            self.do(f"page {page}")
            return "x" * 900

        def reply(messages):
            if "Write a summary" in messages[-1].content:
                self.do("summary")
                return "The thief is Rupert."
            ids = [call.id for message in messages for call in message.tool_calls]
            page = int(ids[-1]) + 1 if ids else 0
            if page == self.ROUNDS - 2 and "summary" not in self.effects:
                raise ContextFull("the prompt is too long", status=400)
            self.do(f"model {page}")
            if page == self.ROUNDS:
                return words_in(messages, "Rupert") or "nobody"
            return Reply("", (ToolCall(str(page), "read_ledger", {"page": page}),))

        self.agent = self.app.add("inspector", LLMAgent, ScriptedProvider(reply), tools=[read_ledger], long_tasks=True)


class AgentRepeats(Interrupted):
    """An added agent repeats a failed call under its key, so its task is closed to 0.7."""

    def define(self):
        async def top_up() -> str:
            """Add credit."""
            self.do_with_key("top up")
            if len(self.effects) == 1:
                raise ModelRetry("the answer of the bank was lost")
            await self.hang_until_the_upgrade()
            return "added"

        def decide(results):
            return "Done." if "added" in results else ("top_up", {})

        self.agent = add_pydantic_ai(self.app, "repeater", decide, [top_up])


class Reruns(Program):
    """A task asks an agent of each kind for the third time. Each of those reruns is closed to 0.7.

    The first two runs have paid the orders A and B. The third is stuck in its first call. That is for B, unless
    the release reuses the earlier replies, as 0.10 does.
    """

    def define(self):
        self.callers = {kind: self.add_caller(kind) for kind in ADD_AGENT}

    def add_caller(self, kind):
        def is_third_run():
            return self.effects_of(kind).count("ask") >= 3

        async def reimburse(order: str) -> str:
            """Pay an order back."""
            self.do(f"{kind} {order}: {current_call().once_key}")
            if is_third_run():
                await self.hang_until_the_upgrade()
            return "receipt"

        def decide(results):
            orders = "BA" if is_third_run() else "AB"
            return ("reimburse", {"order": orders[len(results)]}) if len(results) < len(orders) else "Done."

        agent = ADD_AGENT[kind](self.app, f"{kind}_reimburser", decide, [reimburse])

        @self.app.task(name=f"{kind}_complaint", retries=2, backoff=0)
        async def complain() -> None:
            self.do(f"{kind} ask")
            await agent.ask("Go ahead.")
            if not is_third_run():
                raise ConnectionError("the mail was lost")

        return complain

    def effects_of(self, kind):
        return [effect.removeprefix(f"{kind} ") for effect in self.effects if effect.startswith(kind)]

    async def begin(self):
        for kind, caller in self.callers.items():
            self.is_stuck = False
            await self.save_id(kind, caller.submit())
            await until(lambda: self.is_stuck)


class Recharges(Program):
    """The first run of a workflow was compensated. Its rerun has charged under a new key, so it is closed to 0.7."""

    def define(self):
        @self.app.step
        async def release_deposit() -> None:
            self.do("release")

        @self.app.step(compensate=release_deposit)
        async def take_deposit() -> None:
            self.do(f"take: {current_call().once_key}")
            if "release" in self.effects:
                await self.hang_until_the_upgrade()

        @self.app.step
        async def hand_out() -> None:
            if "release" not in self.effects:
                raise ConnectionError("no car is left")

        @self.app.workflow
        async def rent() -> None:
            await take_deposit()
            await hand_out()

        @self.app.task(retries=1, backoff=0)
        async def on_rental() -> None:
            if not self.effects:
                await rent.submit()
            # Detached, or the upgrade would interrupt this task too, and so cancel the rerun.
            await self.save_id("rerun", rent.options(detached=True).submit())

        self.rent = rent
        self.on_rental = on_rental

    async def begin(self):
        await self.on_rental.submit()
        await until(lambda: self.is_stuck)


class Senders(Program):
    """A task has sent two equal events to its workflow, and has failed. Somebody else has sent one too."""

    def define(self):
        @self.app.workflow
        async def basket() -> list[str]:
            items = []
            while (item := await receive("add", str)) != "end":
                items.append(item)
            return items

        @self.app.task
        async def fill_basket() -> list[str]:
            handle = await basket.submit().stored()
            for item in ("fig", "fig"):
                await handle.send("add", item)
            if not self.is_upgraded:
                self.save("basket", handle.id)
                raise ConnectionError("the shop is closed")
            for item in ("pear", "end"):
                await handle.send("add", item)
            return await handle

        self.basket = basket
        self.fill_basket = fill_basket

    async def begin(self):
        with suppress(TaskFailed):
            await (await self.save_id("fill", self.fill_basket.submit()))
        await self.basket.handle(self.saved("basket")).send("add", "pear")


class Ranks(Program):
    """A limited task is interrupted while three others wait for its place."""

    ORDERS = ("first", "a", "b", "c")

    def define(self):
        @self.app.task(limits=[Limit(running=1)])
        async def dispatch(order: str) -> None:
            self.do(order)
            await self.hang_until_the_upgrade()

        self.dispatch = dispatch

    async def begin(self):
        for order in self.ORDERS:
            await self.save_id(order, self.dispatch.submit(order))
            await until(lambda: self.is_stuck)


class Periods(Interrupted):
    """A task was declined yesterday, when its user's budget was used up. Its retry has the budget of today."""

    def define(self):
        async def settle_invoice(number: int) -> str:
            """Pay an invoice."""
            if number == 2:
                await self.hang_until_the_upgrade()
            self.do(f"invoice {number}")
            return "paid"

        def decide(results):
            return ("settle_invoice", {"number": len(results)}) if len(results) < 3 else "All paid."

        self.agent = add_llm_agent(self.app, "bookkeeper", decide, [settle_invoice])

    async def begin(self):
        def of_yesterday(user, period_sec, now):
            return user_budget_id(user, period_sec, now - period_sec)

        # To set the clock back would disturb the other programs.
        with patch("converge.app._options.user_budget_id", of_yesterday):
            handle = await self.agent.options(user="uma", budget={"requests": 2, "per": DAY}).submit("Pay.").stored()
        with suppress(TaskFailed):
            await handle
        self.save("task", self.app.tasks.requeue(handle.id))
        await until(lambda: self.is_stuck)


class TracedRace(Program):
    """Under a tracer, a workflow has taken the first of two offers. It waits for the delivery."""

    def define(self):
        @self.app.step
        async def ask_supplier(name: str) -> str:
            self.do(f"ask {name}")
            return name

        async def offer_of(name):
            await ask_supplier(name)
            if name == "south":
                await receive("a late offer")
            return name

        @self.app.workflow
        async def procure() -> str:
            offers = [asyncio.create_task(offer_of(name)) for name in ("south", "north")]
            (first,), (other,) = await asyncio.wait(offers, return_when=asyncio.FIRST_COMPLETED)
            other.cancel()
            await receive("delivered")
            return first.result()

        self.procure = procure

    async def begin(self):
        with tracing("opentelemetry"):
            await self.parked(await self.save_id("procure", self.procure.submit()))


class Customer:
    def __init__(self, name):
        self.name = name


class ObjectCalls(Interrupted):
    """Two `@task` calls of a graph differ only in an object. After the upgrade, they come in the other order."""

    def define(self):
        @task
        async def balance(customer):
            self.do(customer.name)
            return f"balance of {customer.name}"

        @entrypoint()
        async def audit(_given):
            names = ("bob", "ann") if self.is_upgraded else ("ann", "bob")
            balances = {name: await balance(Customer(name)) for name in names}
            await self.hang_until_the_upgrade()
            return balances

        self.agent = self.app.add("auditor", audit)


class StoppingAnswers(Threads):
    """A page's answer has come with a new message, which has stopped the turn of that call."""

    def define(self):
        @page_tool
        def pick_colour() -> str:
            """Let the customer choose."""

        def reply(messages):
            self.do("model")
            if "A scarf" in messages[-1].content:
                return call_tool("pick_colour")
            return words_in(messages, "mauve", "wool", "thanks")

        agent = self.app.add("draper", LLMAgent, ScriptedProvider(reply), tools=[pick_colour])
        self.api = chat_api(self.app, agent, user=lambda request: "val", page_tools=["pick_colour"])
        self.earlier = []

    async def post(self, message):
        body = {"id": "t1", "message": message, "messages": self.earlier, "tools": ["pick_colour"]}
        return chunks_of(await self.request("POST", "/chat", json=body))

    async def begin(self):
        chunks = await self.say("m1", "A scarf.")
        (call_id,) = {chunk["toolCallId"] for chunk in chunks if chunk.get("providerExecuted") is False}
        part = {"toolCallId": call_id, "state": "output-available", "output": "mauve"}
        self.earlier = [{"role": "assistant", "parts": [part]}]
        await self.say("m2", "In wool.")
        self.save("thread", await self.thread())


FINISHED_PROGRAMS = [EarlierCalls, Warnings]
PROGRAMS = [
    Refusals,
    LongReply,
    LateSummary,
    AgentRepeats,
    Reruns,
    Recharges,
    Senders,
    Ranks,
    Periods,
    TracedRace,
    ObjectCalls,
    StoppingAnswers,
]
if VERSION >= (0, 10):  # a call counts in the period in which it is made, so no task can spend yesterday's budget
    PROGRAMS.remove(Periods)
