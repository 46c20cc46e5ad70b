"""A long task summarizes also where it finds only within a round that the prompt does not fit."""

import pytest

from converge.app import TaskFailed, tool
from converge.extensions.llm import LLMAgent
from converge.testing.simulation import run_in_virtual_time
from tests.llm.long.rig import HANG, Auditor, Deployment, Model, ask, audited, call, faults_in, virtual


def pages(count):
    return [call("audited", number=number) for number in range(1, count + 1)]


@pytest.mark.soak_except("20-True", "21-False", "22-True", "40-True")
@pytest.mark.parametrize("states_limit", [True, False])
@pytest.mark.parametrize("count", [20, 21, 22, 40])  # the context is full at about the last page of the first three
def test_a_context_that_is_smaller_than_assumed_loses_no_finding(states_limit, count):
    model = Auditor(count, limit=15_000, states_limit=states_limit)
    assert ask(model, [audited], long_tasks=True) == faults_in(count)
    assert model.rejected == 1


@virtual
async def test_a_late_summary_is_charged_to_its_round_and_a_restart_gives_the_same_prompt():
    before = Model(*pages(23), HANG, limit=15_000)
    deployment = Deployment().add(before, [audited], long_tasks=True)
    await deployment.ask()
    after = Model(limit=15_000)
    assert await deployment.deploy(after, [audited], long_tasks=True).resume() == "Done."
    assert "Summary number" in before.last_text
    assert after.prompts == before.prompts[-1:]
    tokens = sum(step["usage"]["input_tokens"] for step in deployment.model_steps)
    assert tokens == 10 * len(before.prompts)


@virtual
async def test_a_takeover_with_a_smaller_context_in_the_middle_of_a_round_loses_no_finding():
    deployment = Deployment().add(Model(*pages(40), HANG), [audited], long_tasks=True)
    await deployment.ask()
    model = Auditor(40, context_tokens=20_000)
    assert await deployment.deploy(model, [audited], long_tasks=True).resume() == faults_in(40)
    assert model.rejected == 0


@virtual
async def test_a_retry_forgets_the_corrections_that_have_needed_a_summary():
    unusable = call("no_such_tool", text="y" * 15_000)
    model = Model(*pages(10), *[unusable] * 2, context_tokens=20_000)
    deployment = Deployment().add(model, [audited], long_tasks=True, corrections=1)
    assert isinstance(await deployment.ask(), TaskFailed)
    assert await deployment.resume(deployment.app.tasks.requeue(deployment.handle.id)) == "Done."
    assert "Summary number" in model.last_text
    assert [called.name for message in model.prompts[-1] for called in message.tool_calls] == []


def test_an_agent_without_jobs_keeps_a_skill_too():
    class WithoutJobs(LLMAgent):
        async def decide(self, messages, tasks):
            return await super().decide(messages, tasks)

    @tool(read_only=True, part_of_prompt=True)
    async def skill() -> str:
        return "Be exact."

    deployment = Deployment()
    deployment.model = model = Model(call("skill"), *pages(9))
    deployment.desk = deployment.app.add("desk", WithoutJobs, model, tools=[skill, audited], max_prompt_bytes=15_000)
    assert run_in_virtual_time(deployment.ask()) == "Done."
    assert "page 1 " not in model.last_text
    assert "Be exact." in model.last_text
