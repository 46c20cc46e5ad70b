"""A limit that would be dropped refuses its call: an option as a keyword of `ask`, or a typo in `may`."""

import asyncio

import pytest

from converge.app import App, Worker, sleep, tool
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import TaskSubmitter
from tests.llm.agent.delegating import calls, delegating, run

OPTIONS = (
    "session key priority delay deadline detached if_busy retries timeout budget user tenant may expires history show"
)
LIMITS = {"payback": {"euros": {"max": 50}}}


class Echo(Worker):
    async def work(self, task):
        return task.inputs


@pytest.mark.parametrize("keyword", OPTIONS.split())
def test_an_input_that_is_named_like_an_option_is_refused_each_time(keyword):
    app = App("memory")
    desk = app.add("desk", LLMAgent, ScriptedProvider([]))
    echo = app.add("echo", Echo)

    async def main():
        for agent in (desk, desk, desk.returning(str), echo):
            with pytest.raises(TypeError, match=rf"write {agent.name}.options\({keyword}=…\).ask"):
                await agent.ask("Hello", order=17, **{keyword: "x"})
        with pytest.raises(TypeError, match="for data, choose another name"):
            desk.schedule("daily").set("0 9 * * *", "Hello", **{keyword: "x"})

    run(app, main)


def test_a_hidden_input_may_have_any_name():
    app = App("memory")
    desk = app.add("desk", LLMAgent, ScriptedProvider(["Hello."]), hidden=["key"])
    assert run(app, lambda: desk.ask("Hello", key="secret")) == "Hello."


def test_a_handoff_passes_on_an_input_of_any_name():
    app = App("memory")
    front = app.add("front", LLMAgent, delegating("transfer_to_billing"), handoffs=["billing"])
    app.add("billing", LLMAgent, ScriptedProvider(lambda messages: messages[-1].content))

    async def main():
        task_id = TaskSubmitter(app.tasks).submit("front", {"priority": "urgent"}, objective="billing")
        return await front.handle(task_id)

    assert "urgent" in run(app, main)


def test_the_code_of_a_tool_is_not_exempt_because_it_has_the_name_of_the_agent():
    app = App("memory")
    clerk = app.add("clerk", LLMAgent, ScriptedProvider(["Paid."]))

    @tool(name="clerk")
    async def ask_clerk() -> str:
        """Ask the clerk."""
        with pytest.raises(TypeError, match="options"):
            await clerk.ask("Pay.", may=[])
        return "refused"

    model = ScriptedProvider(lambda messages: messages[-1].content if messages[-1].role == "tool" else calls("clerk"))
    desk = app.add("desk", LLMAgent, model, tools=[ask_clerk])
    assert "refused" in run(app, lambda: desk.ask("Pay."))


def deploy(store, call, *, is_refused):
    """Return an app whose workflow makes `call` twice. Only with `is_refused` does it know that the call is wrong."""
    app = App(store)
    app.add("desk", LLMAgent, ScriptedProvider(lambda messages: "Hello."), hidden=[] if is_refused else ["priority"])

    @app.task
    async def refund(euros: int) -> str:
        return "Hello."

    @app.agent
    async def greeter() -> str:
        return "Hello."

    if is_refused:

        @app.step
        async def pay_back(euros: int) -> None: ...

    @app.workflow
    async def flow() -> list[str]:
        first = await call(app.agents)
        await sleep("pause", 3600)
        try:
            return [first, await call(app.agents)]
        except TypeError, ValueError:
            return [first, "refused"]

    return app, flow


@pytest.mark.parametrize(
    "call",
    [
        lambda agents: agents["desk"].ask("Hi", priority="low"),
        lambda agents: agents["desk"].options(may=LIMITS).ask("Hi"),
        lambda agents: agents["refund"].options(may=LIMITS).submit(1),
        lambda agents: agents["greeter"].options(may=LIMITS).ask(),
    ],
    ids=["keyword", "agent", "subtask", "question"],
)
def test_a_workflow_keeps_a_call_that_it_has_made_and_a_new_one_is_refused(call):
    store = MemoryStore()
    app, flow = deploy(store, call, is_refused=False)

    async def begin():
        handle = await flow.options(detached=True).submit().stored()
        await asyncio.sleep(60)
        return handle.id

    task_id = run(app, begin)
    app, flow = deploy(store, call, is_refused=True)

    async def finish():
        return await flow.handle(task_id)

    assert run(app, finish) == ["Hello.", "refused"]
