"""Programs like those of durable_programs.py, for the rules that only the journals of one release follow.

Only that release records such a program. Each imports in `define` what the earlier releases lack.
"""

import asyncio
from contextlib import suppress

from langgraph.func import entrypoint, task
from pydantic_ai import Agent, ApprovalRequired, ModelResponse, RunContext, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from converge.app import TaskFailed, receive
from converge.coordination.approvals import Approvals
from converge.core.tools import current_call, tool
from converge.pydantic_ai import durable
from tests.releases.durable_programs import Program
from tests.releases.samples import until


class OneTask(Program):
    """Has one task of `self.function`, which is stuck inside a call or waits for the event "continue"."""

    ARGUMENTS = ()

    def do_with_key(self, effect):
        self.do(f"{effect}: {current_call().once_key}")

    async def begin(self):
        await self.save_id("task", self.function.submit(*self.ARGUMENTS))
        await until(lambda: self.is_stuck)

    async def wait_for_the_upgrade(self):
        self.is_stuck = True
        await receive("continue")

    async def finish(self, *, is_waiting=False):
        async with self.app.workers():
            handle = self.function.handle(self.saved("task"))
            if is_waiting:
                await handle.send("continue")
            return await handle


class OneAgentTask(OneTask):
    ARGUMENTS = ("Go ahead.",)

    def model_calling(self, *calls):
        """A model of Pydantic AI that makes these calls one after the other."""

        async def reply(messages, _info):
            done = len(messages) // 2
            await self.before_reply(done)
            part = ToolCallPart(*calls[done], f"call-{done}") if done < len(calls) else TextPart("Done.")
            return ModelResponse([part])

        return FunctionModel(reply)

    async def before_reply(self, number):
        pass


class UnrecordedTimeout(OneTask):
    """A timeout has cancelled a step. 0.2 has recorded no timers."""

    def define(self):
        @self.app.step
        async def ask_courier(name: str) -> str:
            self.do(f"ask {name}")
            if name == "slow":
                await self.hang_until_the_upgrade()
            return name

        @self.app.task(durable=True)
        async def find_courier() -> str:
            try:
                async with asyncio.timeout(0.5):
                    courier = await ask_courier("slow")
            except TimeoutError:
                courier = await ask_courier("quick")
            await receive("continue")
            return courier

        self.function = find_courier

    async def begin(self):
        await self.parked(await self.save_id("task", self.function.submit()))


class CancelWithoutPlace(OneTask):
    """The last record of a journal says that a timeout has cancelled a step. 0.2 has given that fact no place."""

    def define(self):
        @self.app.step
        async def ring_bell() -> None:
            self.do("ring")
            await self.hang_until_the_upgrade()

        @self.app.task(durable=True)
        async def call_round() -> str:
            try:
                async with asyncio.timeout(0.5):
                    await ring_bell()
            except TimeoutError:
                self.save("has timed out", True)
                await self.hang_until_the_upgrade()
                return "nobody is in"
            return "somebody is in"

        self.function = call_round

    async def begin(self):
        await super().begin()
        await until(lambda: self.saved("has timed out"))


class RetryId(OneTask):
    """The retry of a workflow has passed its id to a step. 0.4 has shown each retry its own id."""

    def define(self):
        @self.app.step
        async def find_box() -> None:
            self.do("find")
            if self.effects == ["find"]:
                raise ConnectionError("no box is left")

        @self.app.step
        async def label_box(task_id: str) -> None:
            self.do(f"label {task_id}")

        @self.app.workflow
        async def box_up() -> str:
            await find_box()
            await label_box(current_call().task_id)
            await self.wait_for_the_upgrade()
            return current_call().task_id

        self.function = box_up

    async def begin(self):
        handle = await self.function.submit().stored()
        with suppress(TaskFailed):
            await handle
        self.save("task", self.app.tasks.requeue(handle.id))
        await until(lambda: self.is_stuck)


class PausedCall(OneAgentTask):
    """A tool has asked for approval after its start, and has then run. 0.4 has emitted a result at both places."""

    def define(self):
        async def open_door(context: RunContext, door: int) -> str:
            if door == 1 and not context.tool_call_approved:
                raise ApprovalRequired
            self.do(f"open {door}")
            return "open"

        model = self.model_calling(("open_door", {"door": 1}), ("open_door", {"door": 2}))
        self.function = self.app.add("doorman", Agent(model, tools=[open_door]))

    async def before_reply(self, number):
        if number == 1:
            await self.hang_until_the_upgrade()

    async def begin(self):
        handle = await self.save_id("task", self.function.submit(*self.ARGUMENTS))
        approvals = Approvals(self.store)

        def requests():
            return [request for request in approvals.waiting() if request.task_id == handle.id]

        await until(requests)
        approvals.approve(requests()[0].id, by="cy")
        await until(lambda: self.is_stuck)


class Repayments(OneAgentTask):
    """A task repays three orders, and is stuck in the second."""

    ORDERS = (1, 2, 3)

    async def repay(self, order: int) -> str:
        """Pay an order back."""
        self.do_with_key(order)
        if order == 2:
            await self.hang_until_the_upgrade()
        return "repaid"


class InnerCallsWithOneKey(Repayments):
    """An agent inside a tool makes the calls. 0.6 has given them the key of that tool."""

    def define(self):
        inner = Agent(self.model_calling(*(("repay", {"order": order}) for order in self.ORDERS)), tools=[self.repay])

        async def consult() -> str:
            return (await inner.run("Repay all.")).output

        self.function = self.app.add("old_consulter", Agent(self.model_calling(("consult", {})), tools=[consult]))


class NestedCallsByPlace(Repayments):
    """A tool that is no step makes the calls. 0.6 has identified their steps by their places."""

    def define(self):
        agent = Agent(self.model_calling(("script", {})), tools=[self.repay])

        @agent.tool(durable=False)
        async def script(context: RunContext) -> str:
            for order in self.ORDERS:
                await context.tool_manager.handle_call(ToolCallPart("repay", {"order": order}, f"script__{order}"))
            return "repaid"

        self.function = self.app.add("old_scripter", agent)


class RerunByRecord(OneTask):
    """A workflow was compensated, and its rerun has not charged yet. 0.7 has said so only in the rerun's record."""

    def define(self):
        @self.app.step
        async def return_pledge() -> None:
            self.do("return")

        @self.app.step(compensate=return_pledge)
        async def take_pledge() -> None:
            self.do_with_key("take")

        @self.app.workflow
        async def pawn() -> None:
            if is_rerun := "return" in self.effects:
                await self.hang_until_the_upgrade()
            await take_pledge()
            if not is_rerun:
                raise ConnectionError("the safe is full")

        @self.app.task(retries=1, backoff=0)
        async def on_pawning() -> None:
            if not self.effects:
                await pawn.submit()
            await until(lambda: "return" in self.effects)
            # Detached, or the upgrade would interrupt this task too, and so cancel the rerun.
            await self.save_id("task", pawn.options(detached=True).submit())

        self.function = pawn
        self.on_pawning = on_pawning

    async def begin(self):
        await self.on_pawning.submit()
        await until(lambda: self.is_stuck)


class Customer:
    def __init__(self, name):
        self.name = name


class ObjectCallsByOrder(OneAgentTask):
    """Two `@task` calls of a graph differ only in an object. 0.7 has recorded nothing of such objects."""

    def define(self):
        @task
        async def balance(customer):
            self.do(customer.name)
            return f"balance of {customer.name}"

        @entrypoint()
        async def audit(_given):
            balances = {name: await balance(Customer(name)) for name in ("ann", "bob")}
            await self.hang_until_the_upgrade()
            return balances

        self.function = self.app.add("old_auditor", audit)


class UnaskedCall(OneAgentTask):
    """In a workflow, an agent has called a tool that needs approval. 0.7 has run it without asking."""

    def define(self):
        @tool(approval=True)
        async def pay_damages() -> str:
            """Pay for a damage."""
            self.do("pay")
            return "paid"

        agent = Agent(self.model_calling(("pay_damages", {})), tools=[pay_damages])

        @self.app.workflow
        async def settle_damages(question: str) -> str:
            run = await durable(agent).run(question)
            await self.wait_for_the_upgrade()
            return run.output

        self.function = settle_damages


class InlineCalls(Repayments):
    """A Pydantic AI agent calls a workflow for each order. 0.8 has run it inside the tool call."""

    AGENT = "inline_payer"

    def define(self):
        self.function = self.add_agent()

    def add_workflow(self):
        @self.app.step(name=f"{self.AGENT}_step")
        async def repay(order: int) -> str:
            return await self.repay(order)

        async def repay_order(order: int) -> str:
            """Pay an order back."""
            return await repay(order)

        repay_order.__name__ = f"{self.AGENT}_repay"  # the name of both the workflow and the tool
        return self.app.workflow(repay_order)

    def add_agent(self):
        workflow = self.add_workflow()
        model = self.model_calling(*((workflow.name, {"order": order}) for order in self.ORDERS))
        return self.app.add(self.AGENT, Agent(model, tools=[workflow]))


class InlineCallsOfGraph(InlineCalls):
    """The same with a graph, whose tool has the workflow as its `coroutine`."""

    AGENT = "inline_graph"

    def add_agent(self):
        from langchain_core.tools import StructuredTool

        from tests.releases.agent_kinds import add_graph

        repay = StructuredTool.from_function(coroutine=self.add_workflow())

        def decide(results):
            return (repay.name, {"order": self.ORDERS[len(results)]}) if len(results) < len(self.ORDERS) else "Done."

        return add_graph(self.app, self.AGENT, decide, [repay])


class InlineCallsInRerun(InlineCalls):
    """A task asks that agent, so the agent runs anew after the upgrade."""

    AGENT = "inline_callee"

    def define(self):
        agent = self.add_agent()

        @self.app.task(name=f"{self.AGENT}_caller")
        async def ask(question: str) -> str:
            return await agent.ask(question)

        self.function = ask


class InferredCallsWithOneKey(Repayments):
    """A tool passes on only the arguments of the calls of a model inside it. 0.8 has given them the tool's key."""

    AGENT = "old_lead"

    def define(self):
        self.function = self.add_agent()

    def add_agent(self):
        from langchain_core.language_models import GenericFakeChatModel
        from langchain_core.messages import AIMessage
        from langchain_core.tools import tool as langchain_tool

        from tests.releases.agent_kinds import add_llm_agent

        @langchain_tool
        async def repay(order: int) -> str:
            """Pay an order back."""
            return await self.repay(order)

        async def consult() -> str:
            """Ask the cashier."""
            calls = [{"name": "repay", "args": {"order": order}, "id": str(order)} for order in self.ORDERS]
            reply = await GenericFakeChatModel(messages=iter([AIMessage("", tool_calls=calls)])).ainvoke("Repay all.")
            return " ".join([await repay.ainvoke(call["args"]) for call in reply.tool_calls])

        return add_llm_agent(self.app, self.AGENT, lambda results: "Done." if results else ("consult", {}), [consult])


class InferredCallsInRerun(InferredCallsWithOneKey):
    """A task asks that agent, so the agent runs anew after the upgrade."""

    AGENT = "old_callee"
    define = InlineCallsInRerun.define


class UnmarkedValue(OneTask):
    """A workflow has an argument, a result and an event in exact forms. 0.8 has stored those without marks."""

    def define(self):
        from pydantic import BaseModel, field_validator

        class Payout(BaseModel):
            cents: int

            @field_validator("cents")
            @classmethod
            def from_euros(cls, euros):
                return euros * 100

        @self.app.step
        async def book_payout(payout: Payout) -> Payout:
            self.do(f"book {payout.cents}")
            return payout

        @self.app.workflow
        async def add_up(payout: Payout) -> list[int]:
            booked = await book_payout(payout)
            await self.wait_for_the_upgrade()
            tips = [await receive("tip", Payout) for _ in range(2)]
            return [value.cents for value in (payout, booked, *tips)]

        self.payout_of = lambda euros: Payout(cents=euros)
        self.function = add_up

    async def begin(self):
        handle = await self.save_id("task", self.function.submit(self.payout_of(25)))
        await handle.send("tip", self.payout_of(1), key="first")
        await until(lambda: self.is_stuck)


PROGRAMS_BY_VERSION = {
    (0, 2): [UnrecordedTimeout, CancelWithoutPlace],
    (0, 4): [RetryId, PausedCall],
    (0, 6): [InnerCallsWithOneKey, NestedCallsByPlace],
    (0, 7): [RerunByRecord, ObjectCallsByOrder, UnaskedCall],
    (0, 8): [
        InlineCalls,
        InlineCallsOfGraph,
        InlineCallsInRerun,
        InferredCallsWithOneKey,
        InferredCallsInRerun,
        UnmarkedValue,
    ],
}
