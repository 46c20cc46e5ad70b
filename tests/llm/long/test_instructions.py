"""The text of a tool with `part_of_prompt`, such as a skill, stays in the prompt when its round is gone."""

import pytest

from converge.app import tool
from converge.testing.simulation import run_in_virtual_time
from tests.llm.long.rig import HANG, Deployment, Model, ask, asks_for_summary, audited, call, calls

both_kinds = pytest.mark.parametrize("long_tasks", [True, False])
LIMITS = {"max_prompt_bytes": 40_000}


def rules(topic, size):
    return f'The "{topic}" rules:\n'.ljust(size, "r") + f"\nThe end of {topic}."


@tool(read_only=True, part_of_prompt=True)
async def skill(topic: str, size: int = 2_000) -> str:
    if size < 0:
        raise ValueError("no such rules")
    return rules(topic, size)


def pages(count):
    return [call("audited", number=number) for number in range(count)]


def request_in(prompt):
    return next(message.content for message in prompt if message.role == "user")


@pytest.mark.soak_except("2000-True", "11000-False")
@both_kinds
@pytest.mark.parametrize("size", [2_000, 11_000])  # the second is over a fifth of the room
def test_a_skill_is_in_every_later_prompt_and_in_that_of_a_restart(long_tasks, size):
    async def main():
        before = Model(call("skill", topic="tax", size=size), *pages(30), HANG)
        deployment = Deployment().add(before, [skill, audited], long_tasks=long_tasks, **LIMITS)
        await deployment.ask()
        for prompt in before.prompts[1:]:
            assert sum("r" * (size - 20) in message.content for message in prompt) == 1
        assert rules("tax", size) in request_in(before.prompts[-1])
        assert sum(map(asks_for_summary, before.prompts)) <= 6

        after = Model()
        await deployment.deploy(after, [skill, audited], long_tasks=long_tasks, **LIMITS).resume()
        assert after.prompts == before.prompts[-1:]

    run_in_virtual_time(main())


@pytest.mark.soak_except("False")
@both_kinds
def test_beyond_a_third_of_the_room_the_model_is_told_what_to_read_again(long_tasks):
    sizes = {"tax": 8_000, "law": 8_000, "tone": 500}
    reads = [call("skill", topic=topic, size=size) for topic, size in sizes.items()]
    model = Model(*reads, reads[0], call("skill", topic="none", size=-1), *pages(20))
    ask(model, [skill, audited], long_tasks=long_tasks, **LIMITS)
    request = request_in(model.prompts[-1])
    assert [request.count(rules(topic, size)) for topic, size in sizes.items()] == [1, 0, 1]
    assert 'Read them again if you need them: skill({"topic":"law","size":8000})' in request
    assert "no such rules" not in request


@pytest.mark.soak_except("True")
@both_kinds
def test_a_skill_that_was_cut_comes_back_whole(long_tasks):
    reads = [("skill", {"topic": topic, "size": 11_000}) for topic in ("tax", "law", "vat", "pay")]
    model = Model(calls(*reads), *pages(20))
    ask(model, [skill, audited], long_tasks=long_tasks, **LIMITS)
    cut_results = [message.content for message in model.prompts[1] if "too long to be shown" in message.content]
    assert "The end of tax" in cut_results[0]
    assert rules("tax", 11_000) in request_in(model.prompts[-1])


def test_other_results_are_cut_before_a_skill():
    lookups = [("audited", {"number": number}) for number in range(12)]
    model = Model(calls(("skill", {"topic": "tax", "size": 9_000}), *lookups))
    ask(model, [skill, audited], **LIMITS)
    assert "r" * 8_900 in model.results[0]
    assert "too long to be shown" in model.last_text


@pytest.mark.soak_except("True")
@both_kinds
def test_a_skill_gives_way_to_a_reply_that_needs_its_room(long_tasks):
    @tool
    async def write(text: str) -> None:
        pass

    model = Model(call("skill", topic="tax", size=11_000), *pages(12), call("write", text="y" * 30_000), *pages(1))
    assert ask(model, [skill, audited, write], long_tasks=long_tasks, **LIMITS) == "Done."
    assert any("Read them again" in request_in(prompt) for prompt in model.prompts)
    assert rules("tax", 11_000) in request_in(model.prompts[-1])
