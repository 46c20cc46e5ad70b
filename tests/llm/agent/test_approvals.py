"""What a model decides and a person has to allow: it waits, nothing is spent, and the model is told the end."""

import asyncio
lazy from collections.abc import Callable

import pytest

from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.task import Task
from converge.core.tools import tool
from converge.extensions.llm import DecisionRules, LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.extensions.storage.memory import MemoryStore
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.policy.approval import ApprovalPolicy
from converge.runtime.loop import AgentRuntime

PATIENCE_SEC = 30.0


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(PATIENCE_SEC):
        while not condition():  # noqa: ASYNC110  # there is no event
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("allowed", [True, False])
async def test_a_tool_that_needs_a_person_is_called_when_one_has_said_yes(allowed: bool) -> None:
    wired: list[int] = []

    @tool(isolation="inline")
    def wire(euros: int) -> str:
        """Send money."""
        wired.append(euros)
        return "sent"

    call = ToolCall("c1", "wire", {"euros": 10}, '{"euros": 10}')
    provider = ScriptedProvider([Reply("", (call,), finish="tool_calls"), Reply("It is done.")])
    agent = LLMAgent(Identity.generate(), provider, tools=[wire])
    registry, store = LocalTransportRegistry(), MemoryStore()
    boss = Identity.generate()
    mail = LocalTransport(boss.fingerprint, registry)
    await mail.start()
    approvals = Approvals(store)
    policy = ApprovalPolicy(["InvokeTool:wire"])
    transport = LocalTransport(agent.id, registry)
    async with AgentRuntime(agent, transport, approvals=approvals, approval_policy=policy):
        await mail.send(Message(recipient=agent.id, payload={"text": "pay the bill"}).sign(boss))
        await until(lambda: len(approvals.waiting()) == 1)
        await asyncio.sleep(0.6)  # two looks of the watch
        assert (len(provider.asked), wired) == (1, [])
        (waiting,) = approvals.waiting()
        answer = approvals.approve if allowed else approvals.deny
        answer(waiting.id, by="carol", reason="as agreed")
        await until(lambda: len(provider.asked) == 2)
        told = provider.asked[1].messages[-1].content
        assert ("sent" in told, "carol denied it: as agreed" in told) == (allowed, not allowed)
        assert wired == ([10] if allowed else [])
    await mail.stop()
    provider.assert_consumed()


async def test_a_call_in_a_task_waits_if_the_judge_leaves_it_to_a_person():
    wired = []

    @tool
    async def wire(euros: int) -> None:
        """Send money."""
        wired.append(euros)

    class AsksTheJudge(ApprovalPolicy):
        def asks(self, name, decision):
            return agent.asks(decision)

    calls = tuple(ToolCall(str(euros), "wire", {"euros": euros}) for euros in (5, 900))
    rules = DecisionRules(judge=lambda call: "ask" if call.params["euros"] > 100 else "allow", can_ask=True)
    agent = LLMAgent(Identity.generate(), ScriptedProvider([Reply("", calls)]), tools=[wire], rules=rules)
    tasks = TaskManager(MemoryStore())
    approvals = Approvals(tasks.store)
    task_id = tasks.submit(Task(objective="Pay."))
    transport = LocalTransport(agent.id)
    async with AgentRuntime(
        agent, transport, task_manager=tasks, approvals=approvals, approval_policy=AsksTheJudge(())
    ):
        await until(approvals.waiting)
    assert wired == [5]
    (request,) = approvals.waiting()
    assert request.decision == {"type": "InvokeTool", "tool_name": "wire", "params": {"euros": 900}, "task_id": task_id}
