"""The calls of an added agent keep their `once_key`: when its caller runs again, and when its model repeats one."""

import asyncio
from itertools import count

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ToolRetryMiddleware
from pydantic_ai import ApprovalRequired, ModelRetry, RunContext

from converge.app import App, TaskFailed, current_call, tool
from converge.coordination.approvals import Approvals
from tests.agent_contract.test_grants import PYDANTIC_AI, SDK, Model, Raw, chat, refunds
from tests.agent_contract.test_ways_to_a_tool import FRAMEWORKS

any_framework = pytest.mark.parametrize("framework", FRAMEWORKS.values(), ids=FRAMEWORKS)
LOOK = ("look_up", {})
_lookups = count()


@tool(read_only=True)
async def look_up() -> str:
    """Find the order."""
    # No two results are equal, so a rerun asks the model for each reply after this call.
    return f"found {next(_lookups)}"


class Till:
    """The tool `refund`, which raises `error` after each of its first `failures` payments."""

    def __init__(self, *, failures=0, error=ConnectionError, is_async=True):
        self.keys = []

        def refund(euros: int) -> str:
            """Pay back."""
            self.keys.append(current_call().once_key)
            if len(self.keys) <= failures:
                raise error("the answer of the bank was lost")
            return "paid"

        async def refund_async(euros: int) -> str:
            """Pay back."""
            return refund(euros)

        refund_async.__name__ = "refund"
        self.refund = refund_async if is_async else refund

    @property
    def pattern(self):
        """A letter for each payment, the same for the same key."""
        letters = dict(zip(dict.fromkeys(self.keys), "abcdef", strict=False))
        return "".join(letters[key] for key in self.keys)


@pytest.fixture
def model():
    with Model() as model:
        yield model


@pytest.fixture
def app(tmp_path):
    return App(f"sqlite:{tmp_path}/store.db")


async def ask_in_each_attempt(app, agent, model, *scripts):
    left = [*scripts]

    @app.task(retries=len(scripts), backoff=0)
    async def complaint() -> None:
        model.calls = left.pop(0)
        await agent.ask("Go.")
        assert not left

    async with app.workers():
        await complaint.submit()


@pytest.mark.soak_except("async-pydantic-ai")
@pytest.mark.guarantee("In a rerun, a call")
@any_framework
@pytest.mark.parametrize("is_async", [True, False], ids=["async", "plain"])
async def test_an_agent_that_is_asked_again_gives_equal_calls_their_keys(app, model, framework, is_async):
    till = Till(is_async=is_async)
    cashier = app.add("cashier", framework.build(model.url, "Help.", [till.refund, look_up], ()))
    first = [LOOK, LOOK, LOOK, *refunds(10, 20, 10)]
    second = [LOOK, *refunds(20, 10, 10)]
    await ask_in_each_attempt(app, cashier, model, first, second, [LOOK, *refunds(10, 10, 20, 30)])
    assert till.pattern == "abc" + "bac" + "acbd"


def repeating_agent(framework, model, function):
    """Return an agent whose model is told of the errors of its tool."""
    if framework in (PYDANTIC_AI, SDK):
        return framework.build(model.url, "Help.", [function, look_up], ())
    return create_agent(chat(model), [function, look_up], middleware=[ToolRetryMiddleware(max_retries=0)])


@pytest.mark.soak_cases("async-pydantic-ai", "plain-pydantic-ai")
@pytest.mark.guarantee("If a model repeats a")
@any_framework
@pytest.mark.parametrize("is_async", [True, False], ids=["async", "plain"])
async def test_the_repeat_of_a_failed_call_has_its_key_and_counts_once(app, model, framework, is_async):
    till = Till(failures=1, error=ModelRetry, is_async=is_async)
    cashier = app.add("cashier", repeating_agent(framework, model, till.refund))
    model.calls = [*refunds(10, 20), LOOK, *refunds(10, 10)]
    may = {"look_up": {}, "refund": {"euros": {"total": 40}}}
    async with app.workers():
        await cashier.options(may=may).ask("Go.")
    assert till.pattern == "abac"


class BreakingModel(Model):
    """Rejects every second request, which fails the task."""

    def respond(self, seen):
        reply = super().respond(seen)
        return reply if len(self.bodies) % 2 else Raw(b'{"error": {"message": "no"}}', status=400)


@pytest.mark.soak_except("langgraph")
@any_framework
async def test_a_repeat_has_the_key_of_a_call_that_failed_before_the_task_was_retried(app, framework):
    till = Till(failures=1, error=ModelRetry)
    with BreakingModel() as model:
        model.calls = refunds(10, 20, 10, 10)
        cashier = app.add("cashier", repeating_agent(framework, model, till.refund))
        async with app.workers():
            handle = cashier.submit("Go.")
            for _ in model.calls:
                with pytest.raises(TaskFailed):
                    await handle
                handle = cashier.handle(app.tasks.requeue(handle.id))
            await handle
    assert till.pattern == "abac"


async def test_a_repeat_that_stops_to_ask_for_approval_has_the_key_too(app, model):
    keys = []

    async def refund(ctx: RunContext[None], euros: int) -> str:
        """Pay back."""
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        keys.append(current_call().once_key)
        if len(keys) == 1:
            raise ModelRetry("the answer of the bank was lost")
        return "paid"

    cashier = app.add("cashier", PYDANTIC_AI.build(model.url, "Help.", [refund], ()))
    model.calls = refunds(10, 10)
    approvals = Approvals(app.tasks.store)
    async with app.workers():
        answer = asyncio.ensure_future(cashier.ask("Go."))
        while not answer.done():
            for request in approvals.waiting():
                approvals.approve(request.id, by="carol")
            await asyncio.sleep(0.02)
    first, repeat = keys
    assert first == repeat
