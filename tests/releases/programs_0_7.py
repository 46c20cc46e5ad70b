"""More programs like those of durable_programs.py, which need version 0.7. They run under releases since d4aac2a.

write_durable.py leaves `PROGRAMS` half done. write_store.py runs `FINISHED_PROGRAMS`, which leave no task open.
"""

import asyncio
import os
import sqlite3
import sys
import time
from contextlib import closing, suppress
from decimal import Decimal
from typing import Annotated, TypedDict

import httpx
from langgraph.channels import DeltaChannel
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import Agent, ModelResponse, RunContext, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from converge.app import TaskFailed, current_call, sleep, tool
from converge.chat import chat_api
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall, page_tool
from converge.outbox import TABLES, submit_in
from tests.releases.agent_kinds import ADD_AGENT, add_llm_agent
from tests.releases.durable_programs import Program
from tests.releases.programs_0_5 import PDF_URL, Threads, call_tool, chunks_of
from tests.releases.programs_0_6 import words_in
from tests.releases.samples import until


class Deletions(Threads):
    """A thread was deleted, and has left a tombstone."""

    def define(self):
        agent = self.app.add("porter", LLMAgent, ScriptedProvider(lambda messages: "Noted."))
        self.api = chat_api(self.app, agent, user=lambda request: "ned", may_delete=True)

    def client(self):
        return httpx.AsyncClient(transport=httpx.ASGITransport(self.api), base_url="http://localhost")

    async def begin(self):
        await self.say("m1", "Oops.")
        async with self.client() as client:
            (await client.delete("/chat/t1")).raise_for_status()


def concatenate(words, writes):
    return [word for write in (words, *writes) for word in write]


class Notebook(TypedDict):
    word: str
    words: Annotated[list, DeltaChannel(concatenate)]


class Deltas(Program):
    """The session of a graph has the value of a delta channel, in place of its two writes."""

    def define(self):
        graph = StateGraph(Notebook).add_node("note", lambda state: {"words": [state["word"]]})
        self.chat = self.app.add("notebook", graph.add_edge(START, "note").compile()).options(session="notes")

    async def begin(self):
        for word in ("one", "two"):
            await self.chat.ask(word)


class Terms(Program):
    """For backtests: a workflow has recorded a wait, another a default, and a chat has snapshots of its history."""

    SECONDS = 0.01
    DAYS = 3
    TURNS = 8

    def define(self):
        @self.app.workflow
        async def doze() -> None:
            await sleep("nap", self.SECONDS)

        @self.app.step
        async def hold_room(days: int = self.DAYS) -> None:
            self.do("hold")

        @self.app.workflow
        async def lodge() -> None:
            await hold_room()

        def reply(messages):
            self.do("model")
            return "I see."

        self.workflows = {"doze": doze, "lodge": lodge}
        self.listener = self.app.add("listener", LLMAgent, ScriptedProvider(reply), memory={"messages": 4})

    async def begin(self):
        for name, workflow in self.workflows.items():
            await (await self.save_id(name, workflow.submit()))
        chat = self.listener.options(user="oda", session="tales")
        for number in range(self.TURNS):
            await (await self.save_id(f"turn {number}", chat.submit(f"Tale {number}.")))


class Outbox(Program):
    """The outbox in `shop.db` has a row that no worker has moved."""

    def define(self):
        @self.app.task
        async def confirm_order(price: Decimal) -> None:
            self.do(f"confirm {price!r} for {current_call().user}")

        self.confirm_order = confirm_order

    async def begin(self):
        with closing(sqlite3.connect("shop.db")) as database, database:
            database.execute(TABLES["sqlite"])
            task_id = submit_in(database, "confirm_order", {"price": Decimal("19.90")}, key="order-7", user="pia")
        self.save("order", task_id)


class Interrupted(Program):
    """One task of `self.agent`, which is stuck inside a call."""

    def do_with_key(self, effect):
        self.do(f"{effect}: {current_call().once_key}")

    @property
    def effects_without_keys(self):
        return [effect.partition(": ")[0] for effect in self.effects]

    async def begin(self):
        await self.save_id("task", self.agent.submit("Go ahead."))
        await until(lambda: self.is_stuck)

    async def finish(self):
        async with self.app.workers():
            return await self.agent.handle(self.saved("task"))


class Repeats(Interrupted):
    """A model repeats a failed call, so its task is closed to 0.6."""

    def define(self):
        async def remit() -> str:
            """Pay by transfer."""
            self.do_with_key("remit")
            if "log in" not in self.effects:
                raise PermissionError("log in first")
            await self.hang_until_the_upgrade()
            return "paid"

        async def log_in() -> str:
            """Log in."""
            self.do("log in")
            return "ok"

        def decide(results):
            return [("remit", {}), ("log_in", {}), ("remit", {}), words_in(results, "paid")][len(results)]

        self.agent = add_llm_agent(self.app, "remitter", decide, [remit, log_in])


class LongTask(Interrupted):
    """A long task has a cut result, a read of it, calls that ran together, cleared results and a summary."""

    ROUNDS = 18

    def define(self):
        @tool(read_only=True)
        async def read_source(number: int) -> str:
            """Read a source."""
            return "x" * (50_000 if number == 2 else 900)

        @tool
        async def write_chapter(number: int, text: str) -> str:
            """Write a chapter."""
            if number == self.ROUNDS - 1:
                await self.hang_until_the_upgrade()
            self.do(f"chapter {number}")
            return "written"

        def reply(messages):
            if "Write a summary" in messages[-1].content:
                self.do("summary")
                return "The hero is Quentin."
            ids = [call.id for message in messages for call in message.tool_calls]
            number = int(ids[-1].split("-")[0]) + 1 if ids else 0
            self.do(f"model {number}")
            if number == self.ROUNDS:
                return words_in(messages, "Quentin") or "nobody"
            calls = [("read_source", {"number": number}), ("read_source", {"number": -1})]
            calls.append(("write_chapter", {"number": number, "text": "y" * 900}))
            if number == 3:
                calls.append(("read_result", {"result_id": "r3.0"}))
            return Reply("", tuple(ToolCall(f"{number}-{index}", *call) for index, call in enumerate(calls)))

        provider = ScriptedProvider(reply)
        provider.context_tokens = 12_000
        self.agent = self.app.add("novelist", LLMAgent, provider, tools=[read_source, write_chapter], long_tasks=True)


def model_calling(*calls):
    """A model of Pydantic AI that makes these calls one after the other."""

    async def reply(messages, _info):
        done = len(messages) // 2
        return ModelResponse([ToolCallPart(*calls[done], f"call-{done}") if done < len(calls) else TextPart("Done.")])

    return FunctionModel(reply)


class NestedCalls(Interrupted):
    """A tool or a node repays three orders, each under a key of its own, and is stuck in the second."""

    ORDERS = (1, 2, 3)

    async def repay(self, order: int) -> str:
        self.do_with_key(order)
        if order == 2:
            await self.hang_until_the_upgrade()
        return "repaid"


class InnerAgent(NestedCalls):
    """An agent inside a tool makes the calls. The task is closed to 0.6."""

    def define(self):
        inner = Agent(model_calling(*(("repay", {"order": order}) for order in self.ORDERS)), tools=[self.repay])

        async def consult() -> str:
            return (await inner.run("Repay all.")).output

        self.agent = self.app.add("consulter", Agent(model_calling(("consult", {})), tools=[consult]))


class Script(NestedCalls):
    """A tool that is no step makes the calls, as CodeMode does. The task is closed to 0.6."""

    def define(self):
        agent = Agent(model_calling(("script", {})), tools=[self.repay])

        @agent.tool(durable=False)
        async def script(context: RunContext) -> str:
            for order in self.ORDERS:
                await context.tool_manager.handle_call(ToolCallPart("repay", {"order": order}, f"script__{order}"))
            return "repaid"

        self.agent = self.app.add("scripter", agent)


class GraphTasks(NestedCalls):
    """A node of a graph makes the calls with `@task`."""

    def define(self):
        @task
        async def repay(order):
            return await self.repay(order)

        async def repay_all(state):
            for order in self.ORDERS:
                await repay(order)
            return {"messages": [("ai", "Done.")]}

        graph = StateGraph(MessagesState).add_node(repay_all).add_edge(START, "repay_all")
        self.agent = self.app.add("repayer", graph.compile())


class Totals(Program):
    """An agent of each kind may spend 60 in all. It has spent 10, is spending 20, and will ask for 30 and for 1."""

    AMOUNTS = (10, 20, 30, 1)

    def define(self):
        self.agents = {kind: self.add_spender(kind) for kind in ADD_AGENT}

    def add_spender(self, kind):
        async def spend(euros: int) -> str:
            """Spend money."""
            self.do(f"{kind} spend {euros}: {current_call().once_key}")
            if euros == 20:
                await self.hang_until_the_upgrade()
            return "receipt"

        def decide(results):
            self.do(f"{kind} model {len(results)}")
            if len(results) < len(self.AMOUNTS):
                return "spend", {"euros": self.AMOUNTS[len(results)]}
            return " ".join("spent" if "receipt" in result else "refused" for result in results)

        return ADD_AGENT[kind](self.app, f"{kind}_spender", decide, [spend])

    def effects_of(self, kind):
        return [effect.removeprefix(f"{kind} ") for effect in self.effects if effect.startswith(kind)]

    async def begin(self):
        for kind, agent in self.agents.items():
            self.is_stuck = False
            granted = agent.options(user="quin", may={"spend": {"euros": {"total": 60}}})
            await self.save_id(kind, granted.submit("Go ahead."))
            await until(lambda: self.is_stuck)


class PageCalls(Threads):
    """A call waits for the customer's page, so its task is closed to 0.6."""

    def define(self):
        @page_tool
        def pick_size() -> str:
            """Let the customer choose."""

        def reply(messages):
            self.do("model")
            return f"Size {messages[-1].content}." if messages[-1].role == "tool" else call_tool("pick_size")

        agent = self.app.add("tailor", LLMAgent, ScriptedProvider(reply), tools=[pick_size])
        self.api = chat_api(self.app, agent, user=lambda request: "rex", page_tools=["pick_size"])

    async def post(self, message):
        body = {"id": "t1", "message": message, "tools": ["pick_size"]}
        return chunks_of(await self.request("POST", "/chat", json=body))

    async def begin(self):
        chunks = await self.say("m1", "A shirt.")
        (call_id,) = {chunk["toolCallId"] for chunk in chunks if chunk.get("providerExecuted") is False}
        self.save("call", call_id)


class EditWithFiles(Threads):
    """An edit names the notes with an earlier file and a long text, so it is closed to 0.6. It waits for its model."""

    def define(self):
        self.api = chat_api(self.app, self.add_agent(), user=lambda request: "sue", rewind=True)

    def add_agent(self):
        async def reply(messages):
            files = sum(len(message.attachments) for message in messages)
            return await self.answer([message.content for message in messages if message.role == "user"], files)

        return self.app.add("filer", LLMAgent, ScriptedProvider(reply), memory={"files": 10_000})

    async def answer(self, said, files):
        if "Late" in said[-1]:
            await self.hang_until_the_upgrade()
        return f"{words_in(said, 'Invoice', 'Paid', 'Late')} ({files} file)"

    async def begin(self):
        await self.say("m1", "Invoice. " * 1_000, {"type": "file", "mediaType": "application/pdf", "url": PDF_URL})
        await self.say("m2", "Paid?")
        request = asyncio.create_task(self.say("m2", "Late?"))
        await until(lambda: self.is_stuck)
        request.cancel()
        await asyncio.wait([request])


class GraphEditWithFiles(EditWithFiles):
    """The same with a graph, whose journal has a digest in place of the file."""

    def add_agent(self):
        async def reply(state):
            said = [str(message.content) for message in state["messages"] if message.type == "human"]
            files = sum(PDF_URL.partition(",")[2] in content for content in said)
            return {"messages": [("ai", await self.answer(said, files))]}

        graph = StateGraph(MessagesState).add_sequence([("sort", lambda state: {}), reply]).add_edge(START, "sort")
        return self.app.add("archivist", graph.compile())


class Redo(Interrupted):
    """A workflow has failed on a bad price. After `converge retry --redo`, it is asking for that price again."""

    def define(self):
        @self.app.step
        async def welcome() -> None:
            self.do("welcome")

        @self.app.step
        async def find_price() -> int:
            is_first = "price" not in self.effects_without_keys
            self.do_with_key("price")
            if is_first:
                return 0
            await self.hang_until_the_upgrade()
            return 5

        @self.app.workflow
        async def count_pieces() -> int:
            await welcome()
            return 100 // await find_price()

        self.agent = count_pieces

    async def begin(self):
        handle = await self.agent.submit().stored()
        with suppress(TaskFailed):
            await handle
        converge = [sys.executable, "-m", "tests.releases.record", "converge", str(time.time())]
        arguments = ["retry", handle.id, "--redo", "find_price", "--yes", "--store", os.environ["STORE_ADDRESS"]]
        command = await asyncio.create_subprocess_exec(*converge, *arguments)
        assert await command.wait() == 0
        self.save("task", f"{handle.id}~2")
        await until(lambda: self.is_stuck)


FINISHED_PROGRAMS = [Deletions, Deltas, Terms, Outbox]
PROGRAMS = [
    Repeats,
    LongTask,
    InnerAgent,
    Script,
    GraphTasks,
    Totals,
    PageCalls,
    EditWithFiles,
    GraphEditWithFiles,
    Redo,
]
