"""`converge.adapters`, as an adapter outside the namespace `converge` uses it."""

import asyncio
from contextlib import suppress
from functools import wraps

import pytest

from converge.adapters import AgentSteps, AgentTraits, ToolTraits
from converge.app import App, Retry, TaskFailed, Worker, current_call, tool
from converge.coordination.approvals import Approvals
from converge.core.errors import ToolParameterError
from converge.runtime.errors import Refused
from tests.mcp.conftest import eventually

PAY = ToolTraits("pay", parse=dict)
TOTAL = {"pay": {"euros": {"total": 100}}}


def adapter_for(loop):
    class Adapter(Worker):
        durable = True
        converge_traits = AgentTraits()

        async def work(self, task):
            return await loop(AgentSteps())

    app = App("memory")
    return app, app.add("clerk", Adapter)


async def result_of(loop, **options):
    app, clerk = adapter_for(loop)
    async with app:
        return await clerk.options(**options).ask("Go.")


async def once_key(_is_approved):
    return current_call().once_key


async def test_the_call_beside_a_failed_one_ends_and_only_the_failed_one_runs_again():
    ran = []
    has_begun = asyncio.Event()
    has_failed = asyncio.Event()

    async def slow(_is_approved):
        has_begun.set()
        await has_failed.wait()
        await asyncio.sleep(0.05)  # long enough for a cancel to arrive
        ran.append("slow")

    async def flaky(_is_approved):
        await has_begun.wait()
        ran.append(current_call().once_key)
        if not has_failed.is_set():
            has_failed.set()
            raise ConnectionError

    async def loop(steps):
        calls = [asyncio.create_task(steps.use(PAY, {}, key=body.__name__).run(body)) for body in (slow, flaky)]
        try:
            await asyncio.gather(*calls)
        finally:
            calls[0].cancel()

    await result_of(loop, retries=1)
    assert ran == [ran[0], "slow", ran[0]]


async def test_an_adapter_among_the_users_files_sees_the_retry_of_its_step():
    """A user's own step would end the attempt at once. Backtests stop a request in this way."""

    async def ask():
        raise Retry(3600)

    async def loop(steps):
        try:
            return await steps.ask_model(ask, key="1")
        except Exception as error:  # an `except Retry` would get it in a user's code too
            return type(error).__name__

    assert await result_of(loop) == "Retry"


async def test_a_call_that_ends_its_attempt_with_retry_is_not_shown_as_failed():
    tries = []

    async def body(_is_approved):
        tries.append(None)
        if len(tries) == 1:
            raise Retry(0)

    async def loop(steps):
        await steps.use(PAY, {}, key="1").run(body)

    app, clerk = adapter_for(loop)
    async with app:
        items = [item async for _, item in clerk.submit("Go.").stream()]
    assert [item.get("status") for item in items] == [None, "done"]


async def test_limits_refuse_a_tool_that_does_not_say_how_it_parses_its_arguments():
    async def loop(steps):
        return (await steps.use(ToolTraits("pay"), {"euros": 1}, key="1").run(once_key)).error

    assert "limits on pay, which cannot be checked" in await result_of(loop, may=TOTAL)


async def test_a_model_is_told_which_argument_keeps_a_limit_from_being_checked():
    def parse(_arguments):
        raise ToolParameterError("order must be a number")

    async def loop(steps):
        return (await steps.use(ToolTraits("pay", parse=parse), {"order": "x"}, key="1").run(once_key)).error

    assert "order must be a number" in await result_of(loop, may=TOTAL)


async def test_a_repeat_has_the_key_of_the_first_call():
    async def loop(steps):
        uses = [steps.use(PAY, {}, key="1"), steps.use(PAY, {}, key="2", repeats="1"), steps.use(PAY, {}, key="3")]
        return [(await use.run(once_key)).value for use in uses]

    first, repeat, other = await result_of(loop)
    assert first == repeat != other


async def test_a_block_counts_once_for_its_key_and_a_rejection_gives_its_amount_back():
    async def loop(steps):
        with pytest.raises(ToolParameterError), steps.use(PAY, {"euros": 90}, key="rejected"):
            raise ToolParameterError("no such order")
        keys = set()
        for key in "aab":
            async with steps.use(PAY, {"euros": 40}, key=key):
                keys.add(current_call().once_key)
        with pytest.raises(Refused, match="20 is left"), steps.use(PAY, {"euros": 40}, key=None):
            keys.clear()
        return len(keys)

    assert await result_of(loop, may=TOTAL) == 2


async def test_a_block_runs_once_its_call_is_approved():
    async def loop(steps):
        use = steps.use(ToolTraits("pay", approval=True), {}, key="1")
        approver = await use.approve()
        async with use:
            return approver

    app, clerk = adapter_for(loop)
    async with app:
        handle = clerk.submit("Go.")
        approvals = Approvals(app.tasks.store)
        await eventually(approvals.waiting)
        approvals.approve(approvals.waiting()[0].id, by="ann")
        assert await handle == "ann"


async def test_rights_say_what_a_model_may_be_offered():
    async def loop(_steps):
        rights = current_call().rights
        return [bool(rights), rights.user, rights.has_may, rights.lists("wipe"), rights.limits("pay")]

    assert await result_of(loop) == [False, None, False, True, False]
    assert await result_of(loop, user="ann", may=TOTAL) == [True, "ann", True, False, True]


def test_an_adapter_cannot_turn_off_the_marks_of_a_function():
    @tool(approval=True, read_only=True)
    def look() -> None: ...

    traits = ToolTraits("look", function=look, approval=False)
    assert (traits.approval, traits.read_only) == (True, True)
    wrapped = ToolTraits("look", function=wraps(look, updated=())(lambda: None))
    assert (wrapped.approval, wrapped.read_only) == (True, False)


@pytest.mark.parametrize(
    ("declare", "text"),
    [
        (lambda: AgentTraits(backtests="no"), "backtests must be True or False"),
        (lambda: AgentTraits(hidden="token"), "hidden must be a list"),
        (lambda: AgentTraits(list_tools=[]), "list_tools must be a function"),
        (lambda: AgentTraits(replace_model=True), "replace_model must be a function"),
        (lambda: ToolTraits(print), "give a function as function="),
        (lambda: ToolTraits("pay", read_only="no"), "read_only must be True or False"),
        (lambda: type("Adapter", (Worker,), {"converge_traits": {}}), "must be an AgentTraits"),
    ],
)
def test_a_trait_of_the_wrong_type_is_refused(declare, text):
    with pytest.raises(TypeError, match=text):
        declare()


@pytest.mark.parametrize(
    ("loop", "text"),
    [
        (lambda steps: steps.use("pay", {}, key="1"), "takes a ToolTraits"),
        (lambda steps: steps.use(PAY, "{}", key="1"), "must be a dict"),
        (lambda steps: steps.use(PAY, {}, key=None).run(once_key), "the key of a tool call"),
        (lambda steps: steps.step("check", once_key, key="1", purpose="model"), "purpose must be one of"),
        (lambda steps: steps.step("check", once_key, key="1", code="1"), 'needs purpose="hook"'),
    ],
)
async def test_a_wrong_call_says_what_is_wrong(loop, text):
    with pytest.raises(TaskFailed, match=text):
        await result_of(loop)


async def test_the_call_after_a_handled_or_raised_error_has_the_key_of_the_failed_one():
    keys = []

    async def loop(steps):
        for place, error in enumerate([ToolParameterError("no"), ConnectionError(), TimeoutError(), None, None]):
            handled = []

            async def body(_is_approved, error=error, handled=handled):
                keys.append(current_call().once_key)
                if isinstance(error, TimeoutError):
                    raise error
                handled.extend(filter(None, [error]))

            with suppress(TaskFailed):
                await steps.use(PAY, {}, key=str(place)).run(body, handled_errors=handled)

    await result_of(loop)
    rejected, handled, raised, repeat, other = keys
    assert handled == raised == repeat
    assert len({rejected, handled, other}) == 3


async def test_a_block_keeps_its_key_after_an_error_and_when_its_agent_is_asked_again():
    keys = []

    async def loop(steps):
        run = len(keys)
        with suppress(ConnectionError), steps.use(PAY, {"euros": 40}, key=f"{run}a"):
            keys.append(current_call().once_key)
            raise ConnectionError
        for key in "bc":
            async with steps.use(PAY, {"euros": 40}, key=f"{run}{key}"):
                keys.append(current_call().once_key)

    app, clerk = adapter_for(loop)

    @app.task(retries=1, backoff=0)
    async def caller() -> None:
        await clerk.ask("Go.")
        assert len(keys) == 6

    async with app:
        await caller.submit()
    failed, repeat, other = keys[:3]
    assert failed == repeat != other
    assert keys[3:] == keys[:3]
