"""A lab with a runaway agent, a slow tool and a broken one. Each model call costs 1."""

import asyncio

from converge.app import App, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall, Usage

USAGE = Usage(input_tokens=1_000)
PRICES = {"input_price": 1_000, "output_price": 1_000, "requests_per_minute": 10_000}
ANSWER = "Here is what I have found. " * 200 + "It's a Quokka."


def reply(messages):
    """Call the tools that the question names, one in each turn, and then answer."""
    asked = max(place for place, message in enumerate(messages) if message.role == "user")
    names = messages[asked].content.split()[1:]
    done = sum(message.role == "tool" for message in messages[asked:])
    if done == len(names):
        return Reply(ANSWER, usage=USAGE)
    return Reply("", (ToolCall(f"call{done}", names[done], {}),), usage=USAGE)


class Lab:
    def __init__(self, store="memory", slow_sec=30.0):
        self.app = App(store)
        self.store = self.app.tasks.store
        self.is_hanging = asyncio.Event()
        self.may_end = asyncio.Event()

        @tool
        async def search() -> str:
            """Search the index."""
            return "found"

        @tool
        async def crawl() -> str:
            """Read a site."""
            await asyncio.sleep(slow_sec)
            return "read"

        @tool
        async def broken() -> str:
            """Fail."""
            raise ValueError("no such site")

        @tool(approval=True)
        async def buy() -> str:
            """Buy a paper."""
            await asyncio.sleep(2)
            return "bought"

        @tool
        async def hang() -> str:
            """Wait."""
            self.is_hanging.set()
            await self.may_end.wait()
            return "at last"

        @self.app.task
        async def render() -> str:
            """Draw a figure."""
            await asyncio.sleep(slow_sec / 3)
            return "drawn"

        options = {"tools": [search, crawl, broken, buy, hang, render], "budget": PRICES, "concurrency": 5}
        self.render = render
        self.desk = self.app.add("desk", LLMAgent, ScriptedProvider(reply), **options)
        self.scout = self.app.add("scout", LLMAgent, ScriptedProvider(reply), **options)

    async def run_away(self):
        """Return a task of scout that has spent 10, and runs until `may_end`."""
        runaway = await self.scout.submit("Use" + " search" * 9 + " hang").stored()
        await self.is_hanging.wait()
        return runaway
