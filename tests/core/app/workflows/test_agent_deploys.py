"""An open task of an agent finishes after a deploy that changes its hooks, its tools or its instructions."""

import asyncio

import pytest

from converge.app import App, recall
from converge.extensions.storage.memory import MemoryStore
from tests.releases.agent_kinds import ADD_AGENT

pytestmark = pytest.mark.timeout(30)


class Desk:
    """Its model pays, then asks for a delivery, which hangs until the deploy, and then answers."""

    def __init__(self, kind):
        self.kind = kind
        self.store = MemoryStore()
        self.effects = []
        self.is_delivering = asyncio.Event()

    def decide(self, results):
        self.effects.append("model")
        if not results:
            return "pay", {}
        return "Done." if "delivered" in results[-1] else ("deliver", {})

    def add_agent(self, app, tools=("pay", "deliver"), **options):
        async def pay() -> str:
            """Pay."""
            self.effects.append("pay")
            return "paid"

        async def deliver() -> str:
            """Deliver."""
            if not self.is_delivering.is_set():
                self.is_delivering.set()
                await asyncio.Event().wait()
            self.effects.append("deliver")
            return "delivered"

        async def track() -> str:
            """Track."""
            return "on its way"

        known = {"pay": pay, "deliver": deliver, "track": track, "recall": recall}
        return ADD_AGENT[self.kind](app, "desk", self.decide, [known[name] for name in tools], **options)

    async def answer_after_deploy(self, before, after):
        app = App(self.store)
        agent = self.add_agent(app, **before)
        async with app.workers():
            task_id = (await agent.options(user="ann").submit("Order tea.").stored()).id
            await self.is_delivering.wait()
        app = App(self.store)
        agent = self.add_agent(app, **after)
        async with app.workers():
            return await agent.handle(task_id)


def let_pass(text):
    return text


HOOKS = {"check_question": let_pass, "check_answer": let_pass}
RECALL = {"tools": ("pay", "deliver", "recall")}
EFFECTS = ["model", "pay", "model", "deliver", "model"]


@pytest.mark.parametrize("kind", ADD_AGENT)
@pytest.mark.parametrize("tools", [("track", "deliver", "pay"), ("deliver",)], ids=["added", "removed"])
async def test_a_deploy_changes_the_tools(kind, tools):
    desk = Desk(kind)
    assert await desk.answer_after_deploy({}, {"tools": tools}) == "Done."
    assert desk.effects == EFFECTS


@pytest.mark.parametrize(
    ("before", "after"),
    [({}, HOOKS), (HOOKS, {}), ({}, RECALL), (RECALL, {}), ({}, {"system_prompt": "Be brief."})],
    ids=["adds hooks", "removes hooks", "adds recall", "removes recall", "changes instructions"],
)
async def test_a_deploy_changes_the_options_of_an_llm_agent(before, after):
    desk = Desk("llm")
    assert await desk.answer_after_deploy(before, after) == "Done."
    assert desk.effects == EFFECTS
