"""A message with `if_busy="stop"` ends an agent's open turn, even if its worker does not notice the cancel."""

import asyncio

import pytest

from converge.app import App, TaskFailed, tool
from converge.coordination._tasks.ends.journal_seals import JournalSeals
from converge.coordination._tasks.starts.if_busy import IfBusy
from converge.extensions.llm import Reply, ScriptedProvider, ToolCall
from converge.runtime._tools.calls import ToolCalls
from converge.runtime._work.slots import Slots


class Bot:
    """An agent that builds, and then deploys. The build lasts until the test ends it."""

    def __init__(self):
        self.is_building = asyncio.Event()
        self.may_end_build = asyncio.Event()
        self.deploys = 0

        @tool
        async def build() -> str:
            """Build it."""
            self.is_building.set()
            await self.may_end_build.wait()
            return "built"

        @tool
        async def deploy() -> str:
            """Deploy it."""
            self.deploys += 1
            return "deployed"

        @tool
        async def tidy() -> str:
            """Tidy up."""
            self.may_end_build.set()  # so the stopped turn goes on while the new one is open
            await asyncio.sleep(1)
            return "tidied"

        def reply(messages):
            text = messages[-1].content.strip('"')
            name = "tidy" if text.endswith("No, stop!") else {"Ship it.": "build", "built": "deploy"}.get(text)
            return Reply("", (ToolCall(name, name, {}),)) if name else "Fine."

        self.app = App()
        self.model = ScriptedProvider(reply)
        agent = self.app.add("bot", "llm", model=self.model, tools=[build, deploy, tidy], concurrency=5)
        self.ann = agent.options(session="chat-7", user="ann", if_busy="stop")


@pytest.fixture
def bot(converge_sandbox, monkeypatch):
    monkeypatch.setattr(Slots, "_lose", lambda *_: None)
    monkeypatch.setattr(ToolCalls, "_claim", lambda *_: None)
    return Bot()


async def test_no_tool_begins_once_the_new_message_is_stored(bot):
    async with bot.app:
        first = bot.ann.submit("Ship it.")
        await bot.is_building.wait()
        second = await bot.ann.options(delay=5).submit("No, stop!").stored()
        bot.may_end_build.set()
        assert await second == "Fine."
        with pytest.raises(TaskFailed, match=second.id):
            await first
    assert bot.deploys == 0
    assert "Ship it." in str(bot.model.asked[-1].messages)


@pytest.mark.parametrize(("owner", "method"), [(IfBusy, "_replace_before"), (JournalSeals, "seal_with_subtasks")])
async def test_the_worker_of_the_new_message_stops_and_seals_if_its_submitter_has_died(bot, monkeypatch, owner, method):
    def die(*_):
        raise SystemExit

    async with bot.app:
        first = bot.ann.submit("Ship it.")
        await bot.is_building.wait()
        with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
            patch.setattr(owner, method, die)
            bot.ann.submit("No, stop!")
        await asyncio.sleep(10)
        with pytest.raises(TaskFailed, match="replaced"):
            await first
    assert bot.deploys == 0
    assert "tidied" in bot.model.asked[-1].messages[-1].content
