"""The stream of an agent has all that a page needs, also behind handoffs."""

import asyncio

import pytest

from converge.app import App, Worker, emit, tool
from converge.coordination.approvals import Approvals
from converge.coordination.task_io import TaskStream
from converge.extensions.llm import LLMAgent, ScriptedProvider
from tests.llm.agent.chatting import approve_all, calls, items_of, outcome, run, text_in


@tool(approval=True)
async def refund(order: int) -> dict:
    await emit({"type": "progress"})
    return {"receipt": "x" * order}


def model(call, answer):
    return ScriptedProvider(lambda messages: answer if messages[-1].role == "tool" else call)


def team(answer="It is paid.", order=1):
    app = App()
    app.add("billing", LLMAgent, model(calls("refund", "One moment. ", order=order), answer), tools=[refund])
    app.add("desk", LLMAgent, model(calls("transfer_to_billing", "To billing. "), "Sorry."), handoffs=["billing"])
    return app, app.add("triage", LLMAgent, model(calls("transfer_to_desk"), "No."), handoffs=["desk"])


async def approved(app, handle):
    await asyncio.sleep(60)  # all three are parked by now, and replay afterwards
    approve_all(app)
    await handle
    return handle


def read(app, task_id, **options):
    stream = TaskStream(app.tasks, task_id, **options)
    return [item for items in iter(stream.read, None) for item in items]


@pytest.mark.soak_except("default-paid", "all-cannot", "results-paid")
@pytest.mark.parametrize("answer", ["It is paid.", '{"cannot": "no"}'], ids=["paid", "cannot"])
@pytest.mark.parametrize("options", [{}, {"all": True}, {"results": True}], ids=["default", "all", "results"])
def test_positions_and_turns_rise_and_are_the_same_at_every_read(answer, options):
    app, triage = team(answer)

    async def main():
        handle = triage.submit("Refund.")
        approving = asyncio.create_task(approved(app, handle))
        live = [pair async for pair in handle.stream(**options)]
        return (await approving).id, live

    task_id, live = run(app, main)
    items = [item for _, item in live]
    turns = [item["turn"] for item in items if item["type"] == "turn"]
    assert [position for position, _ in live] == [*range(1, len(live) + 1)]
    assert turns == [*range(1, len(turns) + 1)]
    assert text_in(items) == "To billing. One moment. " + answer + ("Sorry." if "cannot" in answer else "")
    for after in range(len(live) + 1):
        assert read(app, task_id, after=after, **options) == live[after:]
    assert TaskStream(app.tasks, task_id, **options).last(3) == live[-3:]


@pytest.mark.quick
def test_a_page_answers_the_approval_that_the_stream_names():
    app, triage = team()

    async def main():
        for _ in range(2):  # the second turn goes straight to the specialist
            seen = {}
            async for _, item in triage.options(session="s").submit("Refund.").stream(all=True, results=True):
                seen[item["type"]] = item
                if item["type"] == "approval":
                    Approvals(app.tasks.store).approve(item["id"], by="ann")
            assert seen["approval"]["call"] == seen["tool_call"]["id"] == seen["tool_result"]["id"]
            assert seen["tool_result"]["result"] == {"receipt": "x"}
            assert seen["handoff"]["agent"] == "billing"
            assert "progress" in seen

    run(app, main)


def test_new_types_and_results_come_only_on_request():
    app, triage = team()
    handle = run(app, lambda: approved(app, triage.submit("Refund.")))

    assert {item["type"] for _, item in read(app, handle.id)} == {"turn", "text", "tool_call", "tool_result"}
    assert "receipt" not in repr(read(app, handle.id, all=True))
    assert [item["type"] for _, item in read(app, handle.id, all=True)].count("approval") == 1


def test_a_large_result_is_left_out():
    app, triage = team(order=300_000)
    handle = run(app, lambda: approved(app, triage.submit("Refund.")))

    last = [item for _, item in read(app, handle.id, results=True) if item["type"] == "tool_result"][-1]
    assert (last["name"], last["status"], "result" in last) == ("refund", "done", False)


def test_the_stream_ends_when_the_turn_is_stopped_behind_a_handoff():
    app, triage = team()

    async def main():
        handle = triage.submit("Refund.")
        asyncio.get_running_loop().call_later(60, handle.cancel)
        return await items_of(handle)

    assert text_in(run(app, main)) == "To billing. One moment. "


def test_the_answer_of_a_specialist_without_a_stream_comes_whole():
    class Rule(Worker):
        async def work(self, task):
            await emit("working")
            return "By the rules."

    app = App()
    app.add("rule", Rule)
    triage = app.add("triage", LLMAgent, model(calls("transfer_to_rule"), "No."), handoffs=["rule"])

    assert text_in(run(app, lambda: items_of(triage.submit("Hi.")))) == "By the rules."


def test_a_retry_streams_the_retry_of_its_specialist():
    app = App()
    app.add("billing", LLMAgent, ScriptedProvider(["Hello.", '{"cannot": "not yet"}', "Now it works."]))
    triage = app.add("triage", LLMAgent, model(calls("transfer_to_billing"), "No."), handoffs=["billing"])

    async def main():
        await triage.options(session="s").ask("Hi.")
        failed = await outcome(triage.options(session="s").ask("Refund."))
        retry_id = app.tasks.requeue(failed.task_id)
        await triage.handle(retry_id)
        return [item for _, item in read(app, retry_id)]

    assert text_in(run(app, main)) == "Now it works."
