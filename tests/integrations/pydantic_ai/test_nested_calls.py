"""A replay gives no call the result of another, also if a tool makes the calls, as the scripts of `CodeMode` do."""

import asyncio
from dataclasses import replace
from itertools import count

import pytest
from pydantic_ai import Agent, ApprovalRequired, ModelResponse, RunContext, TextPart, ToolCallPart
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.models.function import FunctionModel

from converge.app import App, TaskFailed, current_call
from converge.coordination.approvals import Approvals
from converge.pydantic_ai import durable

NAMES = "abcd"


def calling_in_turn(*tools):
    """Return a model that calls these tools, one in each round, and then answers with the first result."""

    def reply(messages, _info):
        results = [part.content for message in messages for part in message.parts if part.part_kind == "tool-return"]
        if len(results) == len(tools):
            return ModelResponse([TextPart(str(results[0]))])
        name, arguments = tools[len(results)]
        return ModelResponse([ToolCallPart(name, arguments, f"call-{len(results)}")])

    return FunctionModel(reply)


class Bank:
    """An agent that runs `script`, and then waits for an approval. The script gets a function that calls a tool."""

    def __init__(self, script, *, is_step=False, then=(), **options):
        self.app = App("memory")
        self.calls = []
        self.runs = []  # the result of each run of the script
        self.agent = Agent(calling_in_turn(("script", {}), ("report", {}), *then), **options)

        @self.agent.tool(name="script", durable=None if is_step else False)
        async def run_script(ctx: RunContext) -> object:
            numbers = count(1)

            def call(tool, **arguments):
                return ctx.tool_manager.handle_call(ToolCallPart(tool, arguments, f"script__{next(numbers)}"))

            self.runs.append(await script(call, len(self.runs)))
            return self.runs[-1]

        @self.agent.tool_plain
        async def balance(name: str) -> str:
            self.calls.append((name, current_call().once_key))
            return f"balance of {name}"

        @self.agent.tool
        async def refund(ctx: RunContext, name: str) -> str:
            if not ctx.tool_call_approved:
                raise ApprovalRequired
            self.calls.append((name, current_call().once_key))
            return f"refund for {name}"

        @self.agent.tool_plain(requires_approval=True)
        async def report() -> str:
            return "sent"

    async def finish(self, submit=None):
        """Run a task, and approve each request once the task has left its worker, so that it is replayed."""
        submit = submit or self.app.add("bank", self.agent).submit
        approvals = Approvals(self.app.tasks.store)
        async with self.app:
            self.handle = await submit("Go.").stored()
            result = asyncio.ensure_future(self.handle)
            while not result.done():
                record, _ = self.app.tasks._tasks.read(self.handle.id)
                for request in approvals.waiting() if record.is_pending else ():
                    approvals.approve(request.id, by="ann")
                await asyncio.wait([result], timeout=0.01)
            return result.result()


async def in_another_order(call, run_number):
    async def look_up(name):
        return name, await call("balance", name=name)

    return dict(await asyncio.gather(*map(look_up, reversed(NAMES) if run_number else NAMES)))


@pytest.mark.guarantee("When an agent of another")
async def test_nested_calls_get_their_own_results_in_any_order():
    bank = Bank(in_another_order)
    await bank.finish()
    assert bank.runs == [{name: f"balance of {name}" for name in NAMES}] * 2
    assert len(bank.calls) == len({key for _, key in bank.calls}) == len(NAMES)


async def test_so_do_they_in_a_workflow():
    bank = Bank(in_another_order)

    @bank.app.workflow
    async def audit(prompt: str) -> str:
        return (await durable(bank.agent).run(prompt)).output

    await bank.finish(audit.submit)
    assert bank.runs[-1] == {name: f"balance of {name}" for name in NAMES}
    assert len(bank.calls) == len(NAMES)


async def test_equal_nested_calls_run_once_each_with_two_keys():
    bank = Bank(lambda call, _: asyncio.gather(call("balance", name="a"), call("balance", name="a")))
    await bank.finish()
    assert len(bank.runs) == len(bank.calls) == len(set(bank.calls)) == 2


async def test_nested_calls_that_ask_for_approval_run_once():
    async def script(call, _run_number):
        return [await call("refund", name=name) for name in "aab"]

    bank = Bank(script)
    await bank.finish()
    assert bank.runs[-1] == ["refund for a", "refund for a", "refund for b"]
    assert len(bank.calls) == len(set(bank.calls)) == 3


async def test_a_script_whose_arguments_vary_fails_and_repeats_nothing():
    bank = Bank(lambda call, run_number: call("balance", name=f"a at {run_number} o'clock"))
    with pytest.raises(TaskFailed, match=r"balance.*other arguments"):
        await bank.finish()
    assert len(bank.calls) == len(bank.runs) == 1


async def test_the_calls_inside_a_finished_step_hold_up_no_later_call():
    bank = Bank(lambda call, run_number: call("balance", name=f"a{run_number}"), is_step=True, then=[("script", {})])
    await bank.finish()
    assert bank.runs == ["balance of a0", "balance of a1"]
    assert len({key for _, key in bank.calls}) == 2


@pytest.mark.guarantee("When an agent of another")
async def test_a_call_of_the_model_whose_arguments_a_hook_varies_fails():
    times = count()

    class Stamping(AbstractCapability):
        async def after_model_request(self, ctx, *, request_context, response):
            [part] = response.parts
            is_stamped = getattr(part, "tool_name", None) == "balance"
            return replace(response, parts=[replace(part, args={"name": str(next(times))})]) if is_stamped else response

    bank = Bank(None, capabilities=[Stamping()])
    bank.agent.model = calling_in_turn(("balance", {"name": ""}), ("report", {}))
    with pytest.raises(TaskFailed, match="this replay calls balance with other arguments than the task had"):
        await bank.finish()
    assert len(bank.calls) == 1


async def test_each_call_of_a_tool_outside_of_steps_has_one_key_in_all_replays():
    async def script(_call, _run_number):
        return current_call().once_key

    bank = Bank(script, then=[("script", {})])
    await bank.finish()
    first, replayed, second = bank.runs
    assert first == replayed != second


async def test_an_agent_that_delegates_to_itself_asks_for_approvals_and_repeats_nothing():
    requests = []
    lead = calling_in_turn(("script", {}), ("report", {})).function
    delegate = calling_in_turn(("balance", {"name": "a"}), ("refund", {"name": "a"})).function

    def reply(messages, info):
        requests.append(prompt := messages[0].parts[0].content)
        return (lead if prompt == "Go." else delegate)(messages, info)

    async def script(_call, _run_number):
        return (await bank.agent.run("Refund a.")).output

    bank = Bank(script)
    bank.agent.model = FunctionModel(reply)
    assert await bank.finish() == "balance of a"
    assert requests == ["Go.", *["Refund a."] * 3, "Go.", "Go."]
    assert len(bank.calls) == len(set(bank.calls)) == len(Approvals(bank.app.tasks.store).all()) == 2
