"""Programs that a release leaves half done, for test_durable.py to finish. They run under every release since 5c3c734.

The same definitions run before and after the upgrade. What a program does to the world is a line in a file of its own,
which is archived with the store.
"""

import asyncio
from datetime import UTC, datetime
from decimal import Decimal
from typing import TypedDict

from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from pydantic_ai import Agent, ModelResponse, RequestUsage, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from converge.app import Limit, emit, receive, sleep
from converge.coordination.approvals import Approvals
from converge.core.task import TaskState
from converge.core.tools import current_call, tool
from converge.extensions.llm import ChatMessage, LLMAgent, OverBudget, Reply, ScriptedProvider, ToolCall, Usage
from converge.langgraph import StoreCheckpointer
from converge.pydantic_ai import durable
from tests.releases.samples import DAY, until

Quote = tuple[Decimal, datetime, dict]
QUOTE = (Decimal("19.90"), datetime(2026, 3, 1, 12, tzinfo=UTC), {"for": "Zoë 東京", "seal": (2**63 - 1, b"\0\xff")})


class Program:
    """Defines its functions on `app`. `begin` needs running workers, and returns once the work is stuck halfway."""

    def __init__(self, app, store, folder, *, is_upgraded):
        self.app = app
        self.store = store
        self.is_upgraded = is_upgraded
        self.is_stuck = False
        self._effects = folder / f"{type(self).__name__}.effects"
        self._effects.touch()
        self.define()

    @property
    def effects(self):
        return self._effects.read_text("utf-8").splitlines()

    def do(self, effect):
        with self._effects.open("a", encoding="utf-8") as file:
            file.write(f"{effect}\n")

    def save(self, name, value):
        self.store.put(f"mine:{type(self).__name__}:{name}", value)

    def saved(self, name):
        return self.store.get(f"mine:{type(self).__name__}:{name}")

    async def save_id(self, name, handle):
        self.save(name, (await handle.stored()).id)
        return handle

    async def settle(self):
        """Wait for what takes long, once all programs have begun."""

    async def hang_until_the_upgrade(self):
        if not self.is_upgraded:
            self.is_stuck = True
            await asyncio.Event().wait()

    async def parked(self, handle):
        """Wait until a worker has begun the task and has given it back."""

        def is_parked():
            task = self.app.tasks.get_task(handle.id)
            return task.state is TaskState.PENDING and len(self.app.tasks.history(handle.id)) > 2

        await until(is_parked)


class Order(Program):
    """Has finished a step, a sleep and a subtask. It waits for another subtask and a person, with an event to spare."""

    def define(self):
        @self.app.step
        async def quote(number: int, value: Quote) -> Quote:
            self.do(f"quote {number}")
            await emit(number)
            return value

        @self.app.step(approval=True)
        async def pay() -> str:
            self.do("pay")
            return "paid"

        @self.app.task
        async def weigh() -> int:
            self.do("weigh")
            return 12

        @self.app.task(durable=True)
        async def pack() -> str:
            await quote(2, QUOTE)
            return await receive("box", str)

        @self.app.task(durable=True)
        async def order(value: Quote) -> tuple[Quote, list]:
            quoted = await quote(1, value)
            seen = [await receive("item", str), await weigh.submit()]
            await emit("weighed")
            await sleep("pause", 0.01)
            packing = await self.save_id("pack", pack.submit())
            seen += await asyncio.gather(packing, pay())
            seen += [await receive("item", str), await receive("item", str)]
            await emit("packed")
            return await quote(3, quoted), seen

        self.order, self.pack = order, pack

    async def begin(self):
        handle = await self.save_id("order", self.order.options(key="order-17").submit(QUOTE))
        await handle.send("item", "tea", key="first")
        await handle.send("item", "jam", key="second")
        await until(lambda: Approvals(self.store).waiting() and "quote 2" in self.effects)


class Transfers(Program):
    """Two tasks have debited. One is in the middle of its credit, and the other has failed there."""

    def define(self):
        @self.app.step
        async def debit(name: str) -> None:
            self.do(f"debit {name}")

        @self.app.step
        async def credit(name: str) -> str:
            if not self.is_upgraded:
                self.save(f"key of {name}", current_call().once_key)
                if name == "failed":
                    raise ConnectionError("the bank is closed")
            await self.hang_until_the_upgrade()
            self.do(f"credit {name}")
            return current_call().once_key

        @self.app.task(durable=True)
        async def transfer(name: str) -> str:
            await debit(name)
            return await credit(name)

        self.transfer = transfer

    async def begin(self):
        await self.save_id("running", self.transfer.submit("running"))
        failed = await self.save_id("failed", self.transfer.submit("failed"))
        await until(lambda: self.is_stuck and self.app.tasks.get_task(failed.id).state is TaskState.FAILED)


class Reminder(Program):
    """Sleeps for a day. An event makes it replay before then."""

    def define(self):
        @self.app.step
        async def report(what: str) -> None:
            self.do(what)

        async def answer():
            await report(await receive("poke", str))

        @self.app.task(durable=True)
        async def remind() -> None:
            await report("asleep")
            await asyncio.gather(sleep("a day", DAY), answer())
            await report("awake")

        self.remind = remind

    async def begin(self):
        await self.parked(await self.save_id("remind", self.remind.submit()))


class Exports(Program):
    """One task holds the only slot of its tenant, and two wait for it."""

    def define(self):
        @self.app.task(limits=[Limit(running=1, per="tenant")])
        async def export(tenant: str, number: int) -> None:
            await self.hang_until_the_upgrade()
            self.do(f"begin {number}")
            await asyncio.sleep(0.02)
            self.do(f"end {number}")

        self.export = export

    async def begin(self):
        for number in range(3):
            await self.save_id(number, self.export.submit("acme", number))
            await until(lambda: self.is_stuck)


class Backups(Program):
    """The scheduled task of one period has not ended."""

    def define(self):
        @self.app.step
        async def copy() -> None:
            self.do(current_call().task_id)

        @self.app.every(1, durable=True, concurrency=1)
        async def backup() -> None:
            await copy()
            await receive("verified")

        self.backup = backup

    async def begin(self):
        await until(lambda: self.effects)
        await self.parked(self.backup.handle(self.effects[0]))


class Session(Program):
    """Three turns of an LLM agent's session: one is done, one has called its tool, and one waits."""

    TURNS = ("north", "east", "south")

    def define(self):
        @tool
        async def compass() -> str:
            """Read the compass."""
            self.do("tool")
            return "90 degrees"

        async def model(messages):
            heard = [turn for each in messages if each.role == "user" for turn in self.TURNS if turn in each.content]
            if messages[-1].role == "tool":
                await self.hang_until_the_upgrade()
                self.do(f"model reads {messages[-1].content}")
                return " ".join(heard)
            self.do(f"model hears {heard[-1]}")
            if heard[-1] == "east":
                return Reply("", (ToolCall("call-1", "compass", {}),), finish="tool_calls")
            return " ".join(heard)

        self.guide = self.app.add("guide", LLMAgent, ScriptedProvider(model), tools=[compass], concurrency=3)

    async def begin(self):
        for turn in self.TURNS:
            await self.save_id(turn, self.guide.options(session="walk").submit(turn))
        await until(lambda: self.is_stuck)


class Draft(TypedDict):
    objective: str
    drafts: int


class Graphs(Program):
    """LangGraph at an interrupt: as a task in the second turn of a session, and with only the checkpointer."""

    def define(self):
        def write(state):
            self.do(f"write {state['objective']}")
            return {"drafts": state.get("drafts", 0) + 1}

        def review(state):
            return {} if state["objective"] == "memo" else {"objective": interrupt("Which title?")}

        builder = StateGraph(Draft).add_sequence([write, review]).add_edge(START, "write")
        self.writer = self.app.add("writer", builder.compile())
        checkpointed = builder.compile(checkpointer=StoreCheckpointer(self.store))
        self.alone = checkpointed.with_config(configurable={"thread_id": "alone"})

    async def begin(self):
        await self.writer.options(session="desk").submit("memo")
        await self.parked(await self.save_id("essay", self.writer.options(session="desk").submit("essay")))
        await self.alone.ainvoke({"objective": "poem"})


class Refunds(Program):
    """Pydantic AI agents that have called a tool and wait for their model: as a worker, and inside a durable task.

    The worker's session has an earlier turn.
    """

    def define(self):
        async def reply(messages, info):
            prompts = [part.content for each in messages for part in each.parts if part.part_kind == "user-prompt"]
            last = messages[-1].parts[-1]
            if last.part_kind == "tool-return":
                await self.hang_until_the_upgrade()
                self.do(f"model reads {last.content}")
                part = TextPart(f"{', '.join(prompts)}: {last.content}")
            else:
                self.do(f"model hears {last.content}")
                part = TextPart("hello") if last.content == "hello" else ToolCallPart("refund", {"item": last.content})
            return ModelResponse([part], usage=RequestUsage(input_tokens=100, output_tokens=10))

        agent = Agent(FunctionModel(reply))

        @agent.tool_plain
        async def refund(item: str) -> str:
            self.do(f"refund {item}")
            return f"{item} refunded"

        @self.app.task(durable=True)
        async def complaint(item: str) -> str:
            return (await durable(agent).run(item)).output

        self.complaint = complaint
        self.support = self.app.add("support", agent)

    async def begin(self):
        support = self.support.options(session="customer")
        await support.submit("hello")
        for name, submit in (("kettle", support.submit), ("toaster", self.complaint.submit)):
            self.is_stuck = False
            await self.save_id(name, submit(name))
            await until(lambda: self.is_stuck)


class Budgets(Program):
    """Tasks that have made two calls of 100 tokens, one of them in a subtask, and go on until the budget is used up."""

    def define(self):
        provider = ScriptedProvider(lambda messages: Reply("yes", usage=Usage(90, 10)))

        async def call_model(budget):
            await provider.complete([ChatMessage("user", "Well?")], max_output_tokens=10)
            self.do(budget)

        @self.app.task
        async def consult(budget: str) -> None:
            await call_model(budget)

        @self.app.step
        async def think(budget: str) -> None:
            await call_model(budget)

        @self.app.step
        async def use_up(budget: str) -> str:
            try:
                for _ in range(10):
                    await call_model(budget)
            except OverBudget:
                return "used up"
            return "not used up"

        async def research(budget: str) -> str:
            await think(budget)
            await consult.submit(budget)
            await receive("continue")
            return await use_up(budget)

        self.research = {
            budget: self.app.task(name=f"research_{budget}", durable=True, budget={budget: most})(research)
            for budget, most in (("requests", 5), ("tokens", 400))
        }

    async def begin(self):
        for budget, research in self.research.items():
            await self.save_id(budget, research.submit(budget))
        await until(lambda: len(self.effects) == 4)


PROGRAMS = Program.__subclasses__()
