"""More programs like those of durable_programs.py, which need version 0.9. They run under releases since ad0c75a.

write_durable.py leaves `PROGRAMS` half done.
"""

import asyncio
import os
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from typing import NamedTuple
from unittest.mock import patch
from uuid import uuid4

from agents import RunContextWrapper
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import tool as langchain_tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt
from pydantic import BaseModel, Field, field_validator
from pydantic_ai import Agent, RunContext

from converge.app import (
    App,
    GiveUp,
    Retry,
    TaskFailed,
    changed,
    current_call,
    current_journal,
    receive,
    restart,
    set_state,
    tool,
)
from converge.coordination.approvals import Approvals
from converge.core.task import TaskState
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall, Usage
from converge.pydantic_ai import durable
from tests.releases.agent_kinds import ADD_AGENT, add_llm_agent, add_openai_agent, add_pydantic_ai
from tests.releases.durable_programs_0_4 import why
from tests.releases.programs_0_7 import Interrupted, NestedCalls, model_calling
from tests.releases.samples import DAY, VERSION, until


class Cases(Interrupted):
    """Has a task for each of its `NAMES`. Each effect begins with the name of its task."""

    NAMES = ()

    def effects_of(self, name):
        return [effect.removeprefix(f"{name} ") for effect in self.effects if effect.startswith(f"{name} ")]

    async def stuck(self, name, handle):
        self.is_stuck = False
        await self.save_id(name, handle)
        await until(lambda: self.is_stuck)

    async def waiting_for(self, event, task_id):
        await until(lambda: f"'{event}'" in why(self.store, task_id))
        await self.parked(self.app.tasks.get_task(task_id))

    def has_ended(self, task_id):
        task = self.app.tasks.get_task(task_id)
        return task is not None and task.state in (TaskState.COMPLETED, TaskState.FAILED, TaskState.CANCELLED)


class OwnWorkers(Cases):
    """Runs on an app of its own, whose workers end first. So `then` can leave work that no worker has begun."""

    def define(self):
        if self.is_upgraded:
            self.define_on(self.app)

    async def begin(self):
        app = App(self.store)
        self.define_on(app)
        async with app.workers():
            await self.first()
        await asyncio.to_thread(self.then)


class Undos(OwnWorkers):
    """Tasks with `durable=True` have charged, and call a refund with `undoes=` in `except`.

    One waits. One has failed and has refunded. One has failed, and is in the middle of its refund. One was cancelled
    while no worker ran, so its refund has not begun. The upgrade makes the refund a compensation.
    """

    NAMES = ("waiting", "refunded", "refunding", "cancelled")

    def define_on(self, app):
        async def charge_card(name: str) -> str:
            self.do_with_key(f"{name} charge")
            return f"receipt of {name}"

        async def refund_card(name: str) -> None:
            self.do_with_key(f"{name} refund")
            if name == "refunding":
                await self.hang_until_the_upgrade()

        if self.is_upgraded:
            refund = app.step(refund_card)
            charge = app.step(compensate=refund)(charge_card)
        else:
            charge = app.step(charge_card)
            refund = app.step(undoes=charge)(refund_card)

        @app.step
        async def send_goods(name: str) -> None:
            if not self.is_upgraded:
                raise ConnectionError("the carrier is closed")
            self.do(f"{name} send")

        @app.task(durable=True)
        async def sell(name: str) -> str:
            try:
                receipt = await charge(name)
                await receive("packed")
                await send_goods(name)
            except BaseException:
                if not self.is_upgraded or not changed("compensate"):
                    await refund(name)
                raise
            return receipt

        self.sell = sell

    async def first(self):
        for name in self.NAMES:
            handle = await self.save_id(name, self.sell.submit(name))
            await self.waiting_for("packed", handle.id)
            if name.startswith("refund"):
                await handle.send("packed")
        await until(lambda: self.is_stuck and self.has_ended(self.saved("refunded")))

    def then(self):
        self.app.tasks.cancel_task(self.saved("cancelled"))


class Handlers(Cases):
    """A workflow and a task with `durable=True` have failed. Each has refunded in `except`, with an ordinary step.

    Another of each kind has caught such an error, has refunded, and waits.
    """

    NAMES = ("workflow failed", "workflow waiting", "durable failed", "durable waiting")

    def define(self):
        @self.app.step
        async def collect(name: str) -> str:
            self.do_with_key(f"{name} collect")
            return f"receipt of {name}"

        @self.app.step
        async def give_back(name: str, receipt: str) -> None:
            self.do_with_key(f"{name} give back")

        @self.app.step
        async def install(name: str) -> None:
            if not self.is_upgraded:
                raise ConnectionError("no fitter is free")
            self.do(f"{name} install")

        async def fit(name: str) -> str:
            receipt = await collect(name)
            try:
                await install(name)
            except Exception:
                await give_back(name, receipt)
                if name.endswith("failed"):
                    raise
                return await receive("apology", str)
            return receipt

        kinds = {
            "workflow": self.app.workflow(name="fit")(fit),
            "durable": self.app.task(name="fix", durable=True)(fit),
        }
        self.functions = {name: kinds[name.split()[0]] for name in self.NAMES}

    async def begin(self):
        for name, function in self.functions.items():
            handle = await self.save_id(name, function.submit(name))
            if name.endswith("failed"):
                with suppress(TaskFailed):
                    await handle
            else:
                await self.waiting_for("apology", handle.id)


class Detours(Cases):
    """A task with `durable=True` has gone on after a deploy, which has removed one of its finished steps."""

    def define(self):
        if self.is_upgraded:  # before, the workers of this app must leave the task alone
            self.define_on(self.app, is_deployed=True)

    def define_on(self, app, *, is_deployed):
        @app.step
        async def paint() -> None:
            self.do("paint")

        @app.step
        async def varnish() -> None:
            self.do("varnish")

        @app.task(durable=True)
        async def renovate() -> str:
            if not is_deployed:
                await paint()
            await receive("inspected")
            await varnish()
            return await receive("signed", str)

        self.renovate = renovate

    async def begin(self):
        app = App(self.store)
        self.define_on(app, is_deployed=False)
        async with app.workers():
            handle = await self.save_id("renovate", self.renovate.submit())
            await self.waiting_for("inspected", handle.id)
        deployed = App(self.store)
        self.define_on(deployed, is_deployed=True)
        with patch.dict(os.environ, CONVERGE_BUILD="2"):  # see `Deploys`
            async with deployed.workers():
                await self.renovate.handle(handle.id).send("inspected")
                await self.waiting_for("signed", handle.id)


class Callees(Cases):
    """Tasks have paid through a workflow, and are interrupted. So that workflow runs anew after the upgrade.

    It then pays the same, or another amount, or gets other arguments. One task is in its second round of `Retry`.
    """

    NAMES = ("same", "amount", "arguments", "polling")

    def define(self):
        @self.app.step
        async def pay_fee(name: str, euros: int) -> None:
            self.do_with_key(f"{name} pay {euros}")

        @self.app.workflow
        async def register(name: str, edition: int) -> None:
            await pay_fee(name, 20 if self.is_upgraded and name == "amount" else 10)

        @self.app.task
        async def enrol(name: str) -> None:
            await register.submit(name, 2 if self.is_upgraded and name == "arguments" else 1)
            if name == "polling" and len(self.effects_of(name)) == 1:
                raise Retry(after=0)
            await self.hang_until_the_upgrade()

        self.enrol = enrol

    async def begin(self):
        for name in self.NAMES:
            await self.stuck(name, self.enrol.submit(name))


class OwnAgents(Cases):
    """Tasks run an agent themselves, whose calls have the task's key under 0.9. Each is in its first refund.

    The agent of the first task has one order to refund, and that of the second has two.
    """

    NAMES = ("one", "two")

    def define(self):
        @self.app.task
        async def placate(name: str) -> str:
            async def make_good(order: int) -> str:
                self.do_with_key(f"{name} refund {order}")
                await self.hang_until_the_upgrade()
                return "refunded"

            calls = [("make_good", {"order": order}) for order in range(1, self.NAMES.index(name) + 2)]
            return (await Agent(model_calling(*calls), tools=[make_good]).run("Refund all.")).output

        self.placate = placate

    async def begin(self):
        for name in self.NAMES:
            await self.stuck(name, self.placate.submit(name))


@dataclass
class Signup:
    name: str


class Publishers(Cases):
    """Two tasks have published and are interrupted: one by itself, one through a workflow. Both events are handled."""

    NAMES = ("task", "workflow")

    def define(self):
        signups = self.app.topic("signups", Signup)

        @signups.subscribe(each="deployment")
        async def pay_bonus(signup: Signup) -> None:
            self.do_with_key(f"{signup.name} bonus")

        @self.app.workflow
        async def announce(name: str) -> None:
            await signups.publish(Signup(name))

        @self.app.task
        async def sign_up(name: str) -> None:
            await (signups.publish(Signup(name)) if name == "task" else announce.submit(name))
            await self.hang_until_the_upgrade()

        self.sign_up = sign_up

    async def begin(self):
        for name in self.NAMES:
            await self.stuck(name, self.sign_up.submit(name))
        await until(lambda: len(self.effects) == len(self.NAMES))


@dataclass
class Flight:
    city: str
    euros: Decimal
    day: date


@dataclass
class Itinerary:
    wanted: str
    flights: list[Flight] = field(default_factory=list)
    attempts: int = 0  # it is not kept


def flight_to(city):
    return Flight(city, Decimal("99.90"), date(2026, 3, 1))


class KeptFields(Cases):
    """Sessions keep a field of `deps` and of `context`. The second turn of each has changed it, and is paying."""

    NAMES = ("deps", "context")

    def define(self):
        self.desks = {
            "deps": self.add_desk("deps", add_pydantic_ai, RunContext),
            "context": self.add_desk("context", add_openai_agent, RunContextWrapper),
        }

    def add_desk(self, name, add_agent, context_type):
        async def book_flight(run: context_type) -> Flight:
            """Book the flight."""
            itinerary = getattr(run, name)
            itinerary.flights.append(flight_to(itinerary.wanted))
            itinerary.attempts += 1
            self.do(f"{name} book {itinerary.wanted}")
            return itinerary.flights[-1]

        async def pay_flights(run: context_type) -> str:
            """Pay for the flight."""
            itinerary = getattr(run, name)
            self.do_with_key(f"{name} pay {itinerary.wanted}")
            if itinerary.wanted == "Rome":
                await self.hang_until_the_upgrade()
            assert itinerary.flights == [flight_to(flight.city) for flight in itinerary.flights]
            return f"{' '.join(flight.city for flight in itinerary.flights)} after {itinerary.attempts} attempt"

        def decide(results):
            return [("book_flight", {}), ("pay_flights", {}), *results[1:]][len(results)]

        options = {name: lambda task: Itinerary(task.inputs["city"]), "hidden": ["city"], "keep": ["flights"]}
        desk = add_agent(self.app, f"{name}_desk", decide, [book_flight, pay_flights], **options)
        return desk.options(user="wim", session=f"{name}_flights")

    async def begin(self):
        for name, desk in self.desks.items():
            await desk.ask("Book it.", city="Oslo")
            await self.stuck(name, desk.submit("Book it.", city="Rome"))


class OutputFunction(Cases):
    """In a workflow that waits, the output function of a Pydantic AI agent has returned an object."""

    def define(self):
        async def issue_ticket(city: str) -> Flight:
            self.do(f"issue {city}")
            return flight_to(city)

        agent = Agent(model_calling(("final_result", {"city": "Bern"})), output_type=issue_ticket)

        @self.app.workflow
        async def travel() -> None:
            self.ticket = (await durable(agent).run("To Bern.")).output
            await receive("boarded")

        self.travel = travel

    async def begin(self):
        handle = await self.save_id("task", self.travel.submit())
        await self.waiting_for("boarded", handle.id)


class Requests(Cases):
    """A step and the tools of three kinds of agent wait for approval. Each call leaves out a default.

    A second call of each kind was approved, and is interrupted.
    """

    KINDS = ("step", "llm", "pydantic_ai", "openai_agents")

    def define(self):
        self.callers = {
            f"{kind} {state}": self.add_caller(kind, state) for kind in self.KINDS for state in ("asked", "approved")
        }

    def add_caller(self, kind, state):
        async def grant_rebate(euros: int, express: bool = True) -> str:
            """Grant a rebate."""
            self.do_with_key(f"{kind} {state} rebate {euros} {express}")
            await self.hang_until_the_upgrade()
            return "granted"

        def decide(results):
            self.do(f"{kind} {state} model")
            return "Done." if results else ("grant_rebate", {"euros": 40})

        name = f"{kind}_{state}_rebate"
        if kind != "step":
            return ADD_AGENT[kind](self.app, name, decide, [tool(approval=True)(grant_rebate)])
        step = self.app.step(name=f"{name}_step", approval=True)(grant_rebate)

        @self.app.workflow(name=name)
        async def rebate(_question: str) -> str:
            await step(40)
            return "Done."

        return rebate

    def requests_of(self, name):
        return [request for request in Approvals(self.store).waiting() if request.task_id == self.saved(name)]

    async def request_of(self, name):
        await until(lambda: self.requests_of(name))
        (request,) = self.requests_of(name)
        return request

    async def approve(self, name):
        request = await self.request_of(name)
        Approvals(self.store).approve(request.id, by="cy")

    async def begin(self):
        for name, caller in self.callers.items():
            handle = await self.save_id(name, caller.submit("Go ahead."))
            await self.request_of(name)
            await self.parked(handle)
            if name.endswith("approved"):
                self.is_stuck = False
                await self.approve(name)
                await until(lambda: self.is_stuck)


class GraphRequests(Requests):
    """Nodes of graphs ask with `interrupt`.

    A tool node asks about two calls of a marked tool: the first is approved, and the second waits. Another node waits
    for a yes to its own question. A third has the request of LangChain's `HumanInTheLoopMiddleware`.
    """

    def define(self):
        @langchain_tool
        @tool(approval=True)
        async def waive(euros: int) -> str:
            """Waive a fee."""
            self.do_with_key(f"calls waive {euros}")
            return "waived"

        async def think(state):
            self.do("calls model")
            calls = [{"name": "waive", "args": {"euros": euros}, "id": f"call-{euros}"} for euros in (5, 7)]
            return {"messages": [await replying(calls).ainvoke(state["messages"])]}

        async def run_calls(state):
            calls = state["messages"][-1].tool_calls
            answers = [interrupt(f"Run {call}?", response_schema=bool) for call in calls]
            messages = []
            for call, is_approved in zip(calls, answers, strict=True):
                result = await waive.ainvoke(call["args"]) if is_approved else "Denied."
                messages.append(ToolMessage(result, tool_call_id=call["id"]))
            return {"messages": [*messages, AIMessage("Done.")]}

        async def ask_and_pay(state):
            if interrupt("Pay 40 euros?", response_schema=bool):
                self.do_with_key("question pay 40")
            return {"messages": [("ai", "Done.")]}

        self.callers = {
            "calls": self.app.add("waiver", graph_of(think, run_calls)),
            "question": self.app.add("asker", graph_of(ask_and_pay)),
            "middleware": self.app.add("reviewer", self.reviewed_graph()),
        }

    def reviewed_graph(self):
        """The environment of a release has no `langchain`, so a node asks as its middleware does."""

        @langchain_tool
        async def write_off(euros: int) -> str:
            """Write off a debt."""
            self.do_with_key(f"middleware write off {euros}")
            return "written off"

        async def think(state):
            self.do("middleware model")
            calls = [{"name": "write_off", "args": {"euros": 9}, "id": "call-9"}]
            return {"messages": [await replying(calls).ainvoke(state["messages"])]}

        def review(state):
            (call,) = state["messages"][-1].tool_calls
            request = {
                "action_requests": [{"name": call["name"], "args": call["args"], "description": "Write it off?"}],
                "review_configs": [{"action_name": call["name"], "allowed_decisions": ["approve", "reject"]}],
            }
            assert interrupt(request) == {"decisions": [{"type": "approve"}]}
            return {}

        return graph_of(think, review, ("tools", ToolNode([write_off])), say_done)

    async def begin(self):
        for name, caller in self.callers.items():
            await self.save_id(name, caller.submit("Go ahead."))
        first = await self.request_of("calls")
        await self.approve("calls")
        await until(lambda: [request for request in self.requests_of("calls") if request.id != first.id])
        for name, caller in self.callers.items():
            await self.request_of(name)
            await self.parked(caller.handle(self.saved(name)))


def replying(calls):
    """A model of LangChain whose one reply has these calls."""
    return ScriptedChat(messages=iter([AIMessage("", tool_calls=calls)]))


class ScriptedChat(GenericFakeChatModel):
    disable_streaming: bool = True  # its stream has no tool calls


def say_done(state):
    return {"messages": [("ai", "Done.")]}


def graph_of(*nodes):
    graph = StateGraph(MessagesState).add_sequence(nodes)
    return graph.add_edge(START, nodes[0].__name__).compile()


class Payout(BaseModel):
    cents: int

    @field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return euros * 100


class Payee(BaseModel):
    name: str

    @field_validator("name")
    @classmethod
    def capitalize(cls, name):
        return name.title()


class Package(BaseModel):
    grams: int
    note: str = ""


@dataclass
class Card:
    number: str


@dataclass
class Account:
    number: str


class Route(NamedTuple):
    payer: str
    payee: str


VALUES = {
    "plain": (Card, Card("1")),
    "tuple": (Route, Route("ann", "bob")),
    "set": (set[str], {"tea", "jam", "fig"}),
    "typed": (Flight, flight_to("Oslo")),
    "spare": (Payee, Payee(name="ann")),
    "first": (Card | Account, Card("1")),
    "second": (Card | Account, Account("2")),
    "unset": (Package, Package(grams=5)),
    "exact": (Payout, Payout(cents=25)),
    "list": (list[Payout], [Payout(cents=25), Payout(cents=26)]),
}
"""The hint and a value of each form: only plain, plain with a spare exact form, and exact."""


class Values(OwnWorkers):
    """Each of the `VALUES` is stored in each place: as an argument, a result, an event and a state."""

    NAMES = tuple(VALUES)

    def define_on(self, app):
        self.arrived = {name: [] for name in self.NAMES}
        self.flows, self.tasks = {}, {}
        for name, (hint, _) in VALUES.items():
            self.flows[name], self.tasks[name] = self.add_functions(app, name, hint)

    def add_functions(self, app, name, hint):
        @app.step(name=f"step_{name}")
        async def step(value: hint) -> hint:
            self.do(f"{name} step")
            return value

        @app.task(name=f"task_{name}")
        async def task(value: hint) -> hint:
            self.do(f"{name} task")
            return value

        @app.workflow(name=f"flow_{name}")
        async def flow(value: hint) -> hint:
            await set_state(value)
            found = [value, await step(value), await task.submit(value), await receive("early", hint)]
            await receive("continue")
            self.arrived[name] = [*found, await receive("late", hint)]
            return value

        return flow, task

    async def first(self):
        for name, (_, value) in VALUES.items():
            handle = await self.save_id(name, self.flows[name].submit(value))
            for event in ("early", "late"):
                await handle.send(event, value, key="once")
        for name in self.NAMES:
            await self.waiting_for("continue", self.saved(name))

    def then(self):
        for name, (_, value) in VALUES.items():
            self.save(f"unbegun {name}", self.tasks[name].submit(value).id)


class MarkedValues(Cases):
    """A workflow got JSON. Its journal has what a validator and a `default_factory` have made of that."""

    def define(self):
        class Voucher(Payout):
            code: str = Field(default_factory=lambda: uuid4().hex)

        @self.app.step
        async def redeem(what: str, cents: int, code: str) -> None:
            self.do(f"{what} {cents} {code}")

        @self.app.workflow
        async def use_voucher(voucher: Voucher) -> None:
            await redeem("reserve", voucher.cents, voucher.code)
            await receive("continue")
            await redeem("redeem", voucher.cents, voucher.code)

        self.use_voucher = use_voucher

    async def begin(self):
        converge = [sys.executable, "-m", "tests.releases.record", "converge", str(time.time())]
        arguments = ["submit", self.use_voucher.name, '{"voucher": {"cents": 25}}', "--id", "voucher"]
        command = await asyncio.create_subprocess_exec(*converge, *arguments, "--store", os.environ["STORE_ADDRESS"])
        assert await command.wait() == 0
        await self.waiting_for("continue", "voucher")


class SessionStates(Cases):
    """The first call of a session has saved a state. The second has read it and waits, and the third is in line."""

    NAMES = ("tea", "jam", "fig")

    def define(self):
        @self.app.step
        async def pick(item: str) -> None:
            self.do(item)

        @self.app.workflow
        async def add_to_list(item: str) -> list[str]:
            items = [*(await current_journal().load_session() or []), item]
            await pick(item)
            if item == "jam":
                await receive("in stock")
            await current_journal().save_session(items)
            return items

        self.add_to_list = add_to_list
        self.add = add_to_list.options(session="shopping", user="xia")

    async def begin(self):
        for name in self.NAMES:
            await self.save_id(name, self.add.submit(name))
        await self.waiting_for("in stock", self.saved("jam"))


class Restarts(Cases):
    """Two workflows have billed a month, have restarted with its compensation, and have billed the next."""

    NAMES = ("kept", "cancelled")

    def define(self):
        @self.app.step
        async def credit_month(name: str, month: int) -> None:
            self.do(f"{name} credit {month}")

        @self.app.step(compensate=credit_month)
        async def bill_month(name: str, month: int) -> None:
            self.do(f"{name} bill {month}")

        # Since 0.10, only a workflow that says so can restart while it owes a compensation.
        must_declare = VERSION >= (0, 10) and not self.is_upgraded

        @self.app.workflow(**({"on_restart": "carry"} if must_declare else {}))
        async def subscribe(name: str, month: int = 1) -> int:
            await bill_month(name, month)
            if month == 1:
                await restart(name, 2)
            await receive("notice")
            return month

        self.subscribe = subscribe

    async def begin(self):
        for name in self.NAMES:
            handle = await self.save_id(name, self.subscribe.submit(name))
            await self.waiting_for("notice", handle.id)


class FailedCleanup(Cases):
    """A workflow has failed, and so has its compensation."""

    def define(self):
        @self.app.step
        async def unlock_bike() -> None:
            if not self.is_upgraded:
                raise GiveUp("the lock is broken")
            self.do("unlock")

        @self.app.step(compensate=unlock_bike)
        async def lock_bike() -> None:
            self.do("lock")

        @self.app.workflow
        async def lend() -> None:
            await lock_bike()
            raise GiveUp("the customer has left")

        self.lend = lend

    async def begin(self):
        handle = await self.save_id("lend", self.lend.submit())
        await until(lambda: self.has_ended(f"{handle.id}~cleanup"))


class UnfitEvents(Cases):
    """A workflow has skipped an event of the wrong type, and waits with a timeout. Another event has no receiver."""

    def define(self):
        @self.app.workflow
        async def await_payment() -> int:
            return await receive("paid", int, timeout=DAY)

        self.await_payment = await_payment

    async def begin(self):
        handle = await self.save_id("task", self.await_payment.submit())
        await handle.send("paid", "forty")
        await handle.send("payed", 30)
        await self.waiting_for("paid", handle.id)


class Bills(Cases):
    """Each call of a model costs 0.004, and a user has 0.03 a day. A turn has made two calls, and the next turn one."""

    def define(self):
        @tool
        async def look_up() -> str:
            """Look the answer up."""
            if self.effects.count("model") > 2:
                await self.hang_until_the_upgrade()
            return "found"

        def reply(messages):
            self.do("model")
            calls = () if messages[-1].role == "tool" else (ToolCall("call-1", "look_up", {}),)
            return Reply("" if calls else "Done.", calls, usage=Usage(1000, 200))

        prices = {"input_price": 2.0, "output_price": 10.0, "money": 5}
        self.agent = self.app.add("adviser", LLMAgent, ScriptedProvider(reply), tools=[look_up], budget=prices)
        self.chat = self.agent.options(user="yan", budget={"money": 0.03, "per": DAY})

    async def begin(self):
        await (await self.save_id("ended", self.chat.submit("Advise me.")))
        await self.stuck("task", self.chat.submit("Advise me again."))


class WorkflowTools(Cases):
    """An agent of each kind has called a workflow twice. The first subtask has ended, and the second waits."""

    NAMES = tuple(ADD_AGENT)

    def define(self):
        self.agents, self.reviews = {}, {}
        for kind in self.NAMES:
            self.agents[kind], self.reviews[kind] = self.add_assessor(kind)

    def add_assessor(self, kind):
        @self.app.step(name=f"{kind}_file_claim")
        async def file_claim(order: int) -> None:
            self.do_with_key(f"{kind} file {order}")
            self.save(f"{kind} review {order}", current_call().task_id)

        async def review(order: int) -> str:
            """Ask a person about a claim."""
            await file_claim(order)
            return await receive("verdict", str) if order == 2 else "accepted"

        review.__name__ = f"{kind}_review"  # the name of both the workflow and the tool
        review = self.app.workflow(review)

        def decide(results):
            self.do(f"{kind} model")
            if len(results) < 3:
                return review.name, {"order": len(results) + 1}
            return " ".join(result.strip('"') for result in results)

        return ADD_AGENT[kind](self.app, f"{kind}_assessor", decide, [], workflows=[review]), review

    async def begin(self):
        for kind, agent in self.agents.items():
            handle = await self.save_id(kind, agent.submit("Go ahead."))
            await until(lambda kind=kind: self.saved(f"{kind} review 2"))
            await self.waiting_for("verdict", self.saved(f"{kind} review 2"))
            await self.parked(handle)


class ToolBesideWorkflow(Cases):
    """One reply has called a tool and a workflow. The workflow waits. Under 0.9, the tool has run already."""

    def define(self):
        @langchain_tool
        async def send_receipt() -> str:
            """Send a receipt."""
            self.do_with_key("receipt")
            return "sent"

        @self.app.workflow
        async def countersign() -> str:
            """Wait for a signature."""
            self.save("subtask", current_call().task_id)
            return await receive("signature", str)

        async def think(state):
            calls = [{"name": name, "args": {}, "id": name} for name in ("send_receipt", "countersign")]
            return {"messages": [await replying(calls).ainvoke(state["messages"])]}

        self.countersign = countersign
        self.agent = self.app.add("notary", graph_of(think, ("tools", ToolNode([send_receipt, countersign])), say_done))

    async def begin(self):
        handle = await self.save_id("task", self.agent.submit("Go ahead."))
        await until(lambda: self.saved("subtask"))
        await self.waiting_for("signature", self.saved("subtask"))
        await self.parked(handle)


class InlineWorkflow(Interrupted):
    """A workflow takes a `RunContext`, so it runs inside its tool call. It is in the second of its two steps.

    The upgrade removes that parameter, which `app.add` refuses.
    """

    def define(self):
        @self.app.step
        async def pay_part(part: int) -> None:
            self.do_with_key(f"part {part}")
            if part == 2:
                await self.hang_until_the_upgrade()

        async def pay_in_parts() -> str:
            await pay_part(1)
            await pay_part(2)
            return "paid"

        async def pay_with_context(context: RunContext) -> str:
            return await pay_in_parts()

        pay_with_context.__name__ = "pay_in_parts"
        workflow = self.app.workflow(pay_in_parts if self.is_upgraded else pay_with_context)
        self.agent = self.app.add("part_payer", Agent(model_calling(("pay_in_parts", {})), tools=[workflow]))


class InferredCalls(NestedCalls):
    """A tool passes on only the arguments of the calls that a model inside it has chosen."""

    def define(self):
        @langchain_tool
        async def repay(order: int) -> str:
            """Pay an order back."""
            return await self.repay(order)

        async def consult() -> str:
            """Ask the cashier."""
            calls = [{"name": "repay", "args": {"order": order}, "id": str(order)} for order in self.ORDERS]
            reply = await replying(calls).ainvoke("Repay all.")
            return " ".join([await repay.ainvoke(call["args"]) for call in reply.tool_calls])

        self.agent = add_llm_agent(self.app, "lead", lambda results: "Done." if results else ("consult", {}), [consult])


PROGRAMS = [
    Undos,
    Handlers,
    Detours,
    Callees,
    OwnAgents,
    Publishers,
    KeptFields,
    OutputFunction,
    Requests,
    GraphRequests,
    Values,
    MarkedValues,
    SessionStates,
    Restarts,
    FailedCleanup,
    UnfitEvents,
    Bills,
    WorkflowTools,
    ToolBesideWorkflow,
    InlineWorkflow,
    InferredCalls,
]
if VERSION >= (0, 10):  # it refuses what these three do before the upgrade
    PROGRAMS = [kind for kind in PROGRAMS if kind not in (Undos, Detours, InlineWorkflow)]
