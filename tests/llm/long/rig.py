"""What the tests of long tasks share: a model with a context, and a deploy in the middle of a task."""

import asyncio
import json
import re

from converge.app import App, TaskFailed, tool
from converge.extensions.llm import LLMAgent, Reply, ToolCall, Usage
from converge.extensions.llm.errors import ContextFull
from converge.inspection import StoreView
from converge.testing.simulation import run_in_virtual_time

PNG = b"\x89PNG\r\n\x1a\n"
HANG = object()
"""As a reply: the worker is stopped while the model thinks."""


def call(name, /, **arguments):
    return calls((name, arguments))


def calls(*wanted):
    return Reply("", tuple(ToolCall(f"c{place}", *named) for place, named in enumerate(wanted)), Usage(10, 5))


def tokens_in(messages, tools=()):
    arguments = [json.dumps(call.arguments) for message in messages for call in message.tool_calls]
    texts = [*(message.content for message in messages), *arguments, *map(str, tools)]
    return sum(len(text.encode()) for text in texts) // 4 + 1_000 * sum(len(m.attachments) for m in messages)


def asks_for_summary(messages):
    return "Write a summary" in messages[-1].content


def results_in(messages):
    return [message.content for message in messages if message.role == "tool"]


class Model:
    """Gives `replies` in order, and then "Done."; a function among them gets the messages.

    A request beyond `limit` tokens is rejected. `context_tokens` is what the agent is told beforehand.
    """

    model = "stand-in"

    def __init__(self, *replies, limit=None, context_tokens=None, states_limit=True):
        self.replies = list(replies)
        self.limit = limit or context_tokens
        self.context_tokens = context_tokens
        self.states_limit = states_limit
        self.prompts = []
        self.functions = []
        self.reply_limits = []
        self.summaries = 0
        self.rejected = 0
        self.hangs = False

    async def complete(self, messages, *, tools=(), max_output_tokens=None, **_):
        if self.limit is not None and tokens_in(messages, tools) > self.limit:
            self.rejected += 1
            raise ContextFull("too long", context_tokens=self.limit if self.states_limit else None)
        self.prompts.append(list(messages))
        self.functions.append([tool.name for tool in tools])
        self.reply_limits.append(max_output_tokens)
        reply = self.summary() if asks_for_summary(messages) else self.next_reply(messages)
        if reply is HANG:
            self.hangs = True
            await asyncio.Future()
        return Reply(reply, usage=Usage(10, 5)) if isinstance(reply, str) else reply

    def summary(self):
        self.summaries += 1
        return f"Summary number {self.summaries}."

    def next_reply(self, messages):
        reply = self.replies.pop(0) if self.replies else "Done."
        return reply(messages) if callable(reply) else reply

    @property
    def results(self):
        """Those in the latest prompt."""
        return results_in(self.prompts[-1])

    @property
    def last_text(self):
        return "\n".join(message.content for message in self.prompts[-1])


class Deployment:
    """The apps of one test, which share a store. Time is virtual."""

    def __init__(self, **app_options):
        self.app_options = app_options
        self.app = App("memory", **app_options)

    def add(self, model, tools=(), **options):
        self.model = model
        self.desk = self.app.add("desk", LLMAgent, model, tools=list(tools), **options)
        return self

    def deploy(self, model, tools=(), **options):
        self.app = App(self.app.tasks.store, **self.app_options)
        return self.add(model, tools, **options)

    async def work(self, handle):
        """Return the answer or the `TaskFailed`, or None once the model hangs."""
        assert not self.app.tasks.blocking  # opened here, so that no real thread writes the first task
        async with self.app.workers(), asyncio.timeout(100_000):
            self.handle = handle()
            await self.handle.stored()
            while self.record.is_open:  # cancelling a wait for the handle would cancel its task
                if self.model.hangs:
                    return None
                await asyncio.sleep(1)
            try:
                return await self.handle
            except TaskFailed as failed:
                return failed

    async def ask(self, options=None, **inputs):
        return await self.work(lambda: self.desk.options(**options or {}).submit("Go ahead.", **inputs))

    async def resume(self, task_id=None):
        task_id = task_id or self.handle.id
        return await self.work(lambda: self.desk.handle(task_id))

    @property
    def model_steps(self):
        """The results of the task's model steps."""
        view = StoreView(self.app.tasks.store)
        steps = view.describe_work(view.task(self.handle.id), limit=999)["steps"]["items"]
        return [step["result"] for step in steps if step["name"] == "model" and step["outcome"] == "done"]

    @property
    def record(self):
        return self.app.tasks._tasks.read(self.handle.id)[0]


def ask(model, tools=(), *, options=None, inputs=None, app_options=None, **agent_options):
    """Return the answer of one task, or its `TaskFailed`."""
    deployment = Deployment(**app_options or {}).add(model, tools, **agent_options)
    return run_in_virtual_time(deployment.ask(options, **inputs or {}))


def virtual(test):
    """Run an async test without parameters in virtual time."""

    def run():  # pytest cannot put a marker on a lambda
        run_in_virtual_time(test())

    return run


class Auditor(Model):
    """Reads `count` pages in turn, and answers with the faults that its prompt tells of. So do its summaries."""

    def __init__(self, count, **options):
        super().__init__(**options)
        self.count = count

    def state(self):
        last_page = max(map(int, re.findall(r"page (\d+) ", self.last_text)), default=0)
        return last_page, sorted(set(re.findall(r"fault\d+", self.last_text)))

    def summary(self):
        self.summaries += 1
        last_page, faults = self.state()
        return f"Up to page {last_page} there are: {' '.join(faults)}"

    def next_reply(self, messages):
        last_page, faults = self.state()
        return call("audited", number=last_page + 1) if last_page < self.count else " ".join(faults)


@tool(read_only=True)
async def audited(number: int) -> str:
    return f"page {number} ".ljust(3_000, "x") + f" fault{number:02}" * (number % 4 == 1)


def faults_in(count):
    """Return the right answer of an `Auditor`."""
    return " ".join(f"fault{number:02}" for number in range(1, count + 1, 4))
