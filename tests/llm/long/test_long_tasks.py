"""What `long_tasks=True` adds."""

import asyncio
import json
from itertools import count, pairwise

import pytest

from converge.app import App, TaskFailed, current_call, tool
from converge.coordination.approvals import Approvals
from converge.core.identity import Identity
from converge.extensions.llm import LLMAgent
from converge.extensions.llm.errors import Rejected
from converge.plugins import PluginError
from converge.testing.simulation import run_in_virtual_time
from tests.llm.long.rig import HANG, PNG, Deployment, Model, ask, asks_for_summary, call, calls, results_in, virtual


@tool(read_only=True)
async def page(number: int, size: int = 3_000) -> str:
    return f"page {number} ".ljust(size, "x")


@tool
async def write(text: str) -> str:
    return f"wrote {text[:12]}"


def pages(number):
    return [call("page", number=number) for number in range(number)]


def writes(number):
    return [call("write", text=f"chapter {number} ".ljust(2_000, "y")) for number in range(number)]


# -- the option and its defaults


@pytest.mark.parametrize(("budget", "answered"), [(None, 61), ({"requests": 999}, 61), ({"calls_in_a_row": 50}, 50)])
def test_the_calls_in_a_row_rise_unless_the_user_has_set_them(budget, answered):
    model = Model(*pages(60))
    ask(model, [page], long_tasks=True, budget=budget)
    assert len(model.prompts) == answered


@pytest.mark.parametrize(
    ("attributes", "options", "limit"),
    [
        ({}, {}, 16_384),
        ({}, {"max_output_tokens": 4_096}, 4_096),
        ({}, {"max_output_tokens": None}, None),
        ({"max_output_tokens": 1_000}, {}, 1_000),
        ({"context_tokens": 32_000}, {}, 8_000),
        ({"model": "gpt-4"}, {}, 4_096),  # the price list gives it 8,192 tokens
    ],
)
def test_replies_may_be_longer_where_nothing_limits_them(attributes, options, limit):
    model = Model()
    vars(model).update(attributes)
    ask(model, long_tasks=True, **options)
    assert model.reply_limits == [limit]


def test_a_model_that_allows_no_such_replies_gets_a_lower_limit():
    def refuse(_):
        raise Rejected(
            "max_tokens is too large: 16384. This model supports at most 8192 completion tokens.", status=400
        )

    model = Model(refuse, *pages(1))
    assert ask(model, [page], long_tasks=True) == "Done."
    assert model.reply_limits == [16_384, 8_192, 8_192]


@pytest.mark.parametrize("was_long", [False, True])
def test_a_replay_judges_the_size_of_a_call_as_it_was_judged(was_long):
    async def main():
        written = []

        @tool
        async def write(text: str) -> None:
            written.append(text)

        model = Model(call("write", text="y" * 50_000), HANG)
        deployment = Deployment().add(model, [write], long_tasks=was_long)
        await deployment.ask()
        await deployment.deploy(Model(), [write], long_tasks=not was_long).resume()
        assert len(written) == was_long
        assert deployment.model.results == model.results

    run_in_virtual_time(main())


def test_a_task_that_needs_more_calls_names_both_settings():
    failed = ask(Model(*pages(3)), [page], budget={"calls_in_a_row": 2})
    assert failed.reason.endswith("raise calls_in_a_row (2) in the agent's budget, or set long_tasks=True")


def test_the_option_works_in_a_config_and_takes_only_a_bool():
    replies = [{"tool_calls": [{"name": "page", "arguments": {"number": number}}]} for number in range(55)]

    async def main(value):
        app = App("memory")
        model = {"use": "scripted", "replies": [*replies, "Done."]}
        desk = app.add("desk", "llm", model=model, tools=[page], long_tasks=value, budget={"requests": 99})
        assert not app.tasks.blocking
        async with app.workers():
            return await desk.ask("Go ahead.")

    assert run_in_virtual_time(main(True)) == "Done."
    with pytest.raises((PluginError, ValueError), match="long_tasks"):
        run_in_virtual_time(main("yes"))
    with pytest.raises(TypeError, match="long_tasks must be True or False, not 'no'"):
        LLMAgent(Identity.generate(), Model(), long_tasks="no")


def test_a_subclass_that_overrides_decide_cannot_have_it():
    class Own(LLMAgent):
        async def decide(self, messages, tasks):
            return []

    with pytest.raises(ValueError, match="Own overrides decide, so it has no long_tasks"):
        Own(Identity.generate(), Model(), long_tasks=True)


@pytest.mark.parametrize(
    ("of_task", "of_agent", "warnings"),
    [
        pytest.param({}, None, 1, marks=pytest.mark.soak),
        ({}, {"calls_in_a_row": 99}, 1),
        ({"budget": {"tokens": 10**6}}, None, 0),
        ({}, {"requests": 9}, 0),
    ],
)
def test_a_task_without_a_budget_logs_one_warning(of_task, of_agent, warnings, caplog):
    ask(Model(*pages(3)), [page], options=of_task, long_tasks=True, budget=of_agent)
    assert caplog.text.count("no budget limits") == warnings


# -- cutting and summarizing


def test_a_result_over_a_fifth_of_the_room_is_cut_at_once():
    sizes = (8_000, 12_000)
    model = Model(*(call("page", number=1, size=size) for size in sizes), context_tokens=20_000)
    ask(model, [page], long_tasks=True)
    assert ["result_id" in result for result in model.results] == [False, True]
    assert model.functions[0] == ["page", "read_result"]


@pytest.mark.quick
def test_old_results_are_cleared_at_once_and_stay_readable():
    model = Model(*pages(25), call("read_result", result_id="r1.0"), context_tokens=20_000)
    assert ask(model, [page], long_tasks=True) == "Done."
    changes = [later for earlier, later in pairwise(model.prompts) if later[: len(earlier)] != earlier]
    assert 1 <= len(changes) <= len(model.prompts) // 8
    assert "page 0 " not in "".join(model.results[:-1])
    assert json.loads(model.results[-1])["text"] == "page 0 ".ljust(3_000, "x")
    assert (model.summaries, model.rejected) == (len(changes), 0)


def test_old_images_leave_too():
    @tool(read_only=True)
    async def photo(number: int) -> bytes:
        return PNG + bytes([number])

    model = Model(*(call("photo", number=number) for number in range(40)), context_tokens=20_000)
    assert ask(model, [photo], long_tasks=True) == "Done."
    assert model.rejected == 0
    assert model.prompts[-1][-1].attachments


@pytest.mark.quick
@virtual
async def test_a_summary_is_charged_and_not_streamed_and_the_effects_follow_it():
    search = call("read_result", result_id="effects", search="chapter 0 ")
    model = Model(*writes(90), search, context_tokens=20_000)
    deployment = Deployment().add(model, [write], long_tasks=True)
    assert await deployment.ask({"budget": {"requests": 999}}) == "Done."

    request = next(message.content for message in model.prompts[-1] if message.role == "user")
    assert model.summaries > 2
    assert request.index(f"Summary number {model.summaries}.") < request.index("You have made these calls")
    assert "chapter 0 " not in request
    assert "chapter 0 " in model.results[-1]
    for earlier, later in pairwise(model.prompts):
        assert not asks_for_summary(later) or later[:-2] == earlier  # so the vendor has cached it

    spent = deployment.app.tasks.store.get(f"budget:{deployment.handle.id}")["spent"]
    assert spent["requests"] == 92 + model.summaries
    assert [row["requests"] for row in deployment.app.usage()] == [92 + model.summaries]
    assert "Summary" not in str([item async for _, item in deployment.handle.stream()])


@pytest.mark.quick
@virtual
async def test_a_retry_goes_on_where_the_budget_was_used_up_also_at_a_summary():
    whole = Model(*writes(20), context_tokens=20_000)
    await Deployment().add(whole, [write], long_tasks=True).ask()
    before_summary = next(number for number, prompt in enumerate(whole.prompts) if asks_for_summary(prompt))

    model = Model(*writes(20), context_tokens=20_000)
    deployment = Deployment().add(model, [write], long_tasks=True)
    failed = await deployment.ask({"budget": {"requests": before_summary}})
    assert "is used up" in failed.reason
    assert await deployment.resume(deployment.app.tasks.requeue(deployment.handle.id)) == "Done."
    assert model.prompts == whole.prompts


def test_without_a_summary_the_effects_remain_and_no_call_is_made(caplog):
    model = Model(*writes(30), context_tokens=20_000)
    model.summary = lambda: call("write", text="unasked")
    assert ask(model, [write], long_tasks=True) == "Done."
    assert "wrote chapter 0" in model.last_text
    assert "unasked" not in model.last_text
    assert "has written no summary" in caplog.text


@pytest.mark.quick
@pytest.mark.parametrize("is_long_afterwards", [True, False])
def test_a_restart_asks_for_no_summary_again_and_gives_the_same_prompt(is_long_afterwards):
    async def main():
        before = Model(*writes(25), *pages(14), HANG, context_tokens=20_000)
        deployment = Deployment().add(before, [page, write], long_tasks=True)
        await deployment.ask()
        after = Model(context_tokens=20_000)
        assert await deployment.deploy(after, [page, write], long_tasks=is_long_afterwards).resume() == "Done."
        assert "Summary number" in before.last_text
        assert after.prompts == before.prompts[-1:]

    run_in_virtual_time(main())


@virtual
async def test_a_task_that_began_without_the_option_is_summarized_when_it_gets_it():
    deployment = Deployment().add(Model(*writes(40), HANG), [write])
    await deployment.ask()
    model = Model(*writes(3), context_tokens=20_000)
    assert await deployment.deploy(model, [write], long_tasks=True).resume() == "Done."
    assert model.rejected == 0
    summarized = [result for prompt in model.prompts if asks_for_summary(prompt) for result in results_in(prompt)]
    assert all(f"chapter {number} " in str(summarized + model.results) for number in range(40))


def test_a_context_that_is_smaller_than_assumed_is_exceeded_once():
    model = Model(*writes(60), limit=16_000)
    assert ask(model, [write], long_tasks=True) == "Done."
    assert (model.rejected, model.reply_limits[-1]) == (1, 4_096)
    assert model.summaries


@virtual
async def test_a_specialist_learns_of_the_summarized_rounds():
    deployment = Deployment()
    specialist = Model()
    editor = deployment.app.add("editor", LLMAgent, specialist)
    model = Model(*writes(30), call("transfer_to_editor"), context_tokens=20_000)
    assert await deployment.add(model, [write], handoffs=[editor], long_tasks=True).ask() == "Done."
    assert "Summary number" in specialist.last_text
    assert "wrote chapter 0" in specialist.last_text


# -- calls that run together


@pytest.mark.parametrize(
    ("long_tasks", "expected"),
    [(True, "a b /b /a c /c d e /e /d"), (False, "a /a b /b c /c d /d e /e")],
)
def test_neighbouring_lookups_run_together_and_keep_their_order(long_tasks, expected):
    events = []

    async def wait(name: str, seconds: int) -> str:
        events.append(name)
        await asyncio.sleep(seconds)
        events.append(f"/{name}")
        return name

    tools = [tool(name="look", read_only=True)(wait), tool(name="act")(wait)]
    plan = zip(["look", "look", "act", "look", "look"], "abcde", [5, 4, 3, 2, 1], strict=True)
    model = Model(calls(*((function, {"name": name, "seconds": seconds}) for function, name, seconds in plan)))
    ask(model, tools, long_tasks=long_tasks)
    assert " ".join(events) == expected
    assert model.results == [f'"{name}"' for name in "abcde"]


@virtual
async def test_lookups_that_need_approval_are_each_asked_for():
    model = Model(calls(("page", {"number": 1, "size": 1}), ("page", {"number": 2, "size": 1})))
    deployment = Deployment().add(model, [tool(read_only=True, approval=True)(page)], long_tasks=True)
    approvals = Approvals(deployment.app.tasks.store)
    asking = asyncio.create_task(deployment.ask())
    await asyncio.sleep(600)
    for request in approvals.waiting():
        (approvals.deny if "1" in request.about.partition("size")[0] else approvals.approve)(request.id, by="staff")
    assert await asking == "Done."
    assert ["page 2" in result for result in model.results] == [False, True]


@virtual
async def test_added_agents_work_at_the_same_time_and_are_not_asked_again_after_a_restart():
    keys = []
    running = []

    @tool
    async def work() -> int:
        keys.append(current_call().once_key)
        running.append(None)
        await asyncio.sleep(30)
        return len(running)

    def add(deployment, model):
        clerk = Model()
        clerk.next_reply = lambda messages: (
            f"of {messages[-1].content}" if messages[-1].role == "tool" else call("work")
        )
        tools = [deployment.app.add("clerk", LLMAgent, clerk, tools=[work], concurrency=5)]
        return deployment.add(model, tools, long_tasks=True)

    deployment = add(Deployment(), Model(calls(*[("clerk", {"request": "Work."})] * 3), HANG))
    await deployment.ask()
    deployment.app = App(deployment.app.tasks.store)
    assert await add(deployment, Model()).resume() == "Done."
    assert deployment.model.results == ['"of 3"'] * 3
    assert len(keys) == len(set(keys)) == 3


# -- loops


@virtual
async def test_fifty_rounds_without_anything_new_fail_the_task_and_a_retry_goes_on():
    model = Model(*pages(2) * 40)
    deployment = Deployment().add(model, [page], long_tasks=True)
    failed = await deployment.ask()
    assert isinstance(failed, TaskFailed)
    assert "is in a loop: 50 rounds" in failed.reason
    assert len(model.prompts) == 52
    assert await deployment.resume(deployment.app.tasks.requeue(deployment.handle.id)) == "Done."


def test_polling_is_no_loop_while_the_result_changes():
    progress = count()

    @tool(read_only=True)
    async def status() -> int:
        return next(progress) // 40

    assert ask(Model(*[call("status")] * 90), [status], long_tasks=True) == "Done."
