"""An approval may be a rule. Its request shows all values, and the call runs with those or not at all."""

import asyncio
import itertools
import os
import sys
import uuid
from pathlib import Path
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel, Field, field_validator

from converge.app import App, TaskFailed
from converge.coordination.approvals import Approvals
from tests.agent_contract.approval_desk import AGENTS, CALLERS, submit
from tests.agent_contract.test_grants import Model, refunds
from tests.mcp.conftest import eventually

pytestmark = pytest.mark.fork_frameworks

CHANGED = "its values differ from those that were approved"


class Till:
    """Deploys one version of a tool after the other on one store. `paid` has the values of each call that has run."""

    def __init__(self, caller, model, store):
        self.caller = caller
        self.model = model
        self.store = store
        self.paid = []

    def deploy(self, function, approval=True):
        self.app = App(self.store)
        self.cashier = CALLERS[self.caller](self.app, self.model.url, function, approval)
        self.approvals = Approvals(self.app.tasks.store)
        return self.app.workers()

    def refund(self, default=10, kind=int):
        async def refund(euros: kind, days: int = default) -> str:
            """Pay back."""
            self.paid.append({"euros": euros, "days": days})
            return "paid"

        return refund

    async def submit(self, euros):
        self.model.calls = refunds(euros)
        return await submit(self.cashier, self.caller, euros).stored()

    async def request(self):
        await eventually(self.approvals.waiting)
        (request,) = self.approvals.waiting()
        return request

    async def approve(self, handle):
        """Approve the request of a task, and return the values that it has shown and the result."""
        request = await self.request()
        self.approvals.approve(request.id, by="carol")
        return request.decision["params"], str(await self.cashier.handle(handle.id))


@pytest.fixture
def till(caller, tmp_path):
    with Model() as model:
        yield Till(caller, model, f"sqlite:{tmp_path}/shop.db")


each_caller = pytest.mark.parametrize("caller", CALLERS)
each_agent = pytest.mark.parametrize("caller", AGENTS)


@each_caller
async def test_only_false_from_the_rule_skips_the_person(till):
    answers = {5: False, 6: None, 7: 0, 500: True}
    async with till.deploy(till.refund(), lambda euros, days: answers[euros * days // 10]):
        assert await (await till.submit(5)) == "paid"
        assert till.approvals.all() == []
        for euros in (6, 7, 500, 8):  # the rule raises for 8
            assert await till.approve(await till.submit(euros)) == ({"euros": euros, "days": 10}, "paid")
    assert [call["euros"] for call in till.paid] == [5, 6, 7, 500, 8]


@each_caller
@pytest.mark.parametrize("later", [lambda euros: False, False], ids=["another rule", "no mark"])
async def test_a_no_counts_after_a_deploy_has_dropped_the_rule(till, later):
    async with till.deploy(till.refund(), lambda euros: euros > 100):
        handle = await till.submit(400)
        request = await till.request()
    till.approvals.deny(request.id, by="carol")
    async with till.deploy(till.refund(), later):
        assert f"{'carol' if till.caller == 'step' else 'a person'} denied" in str(await till.cashier.handle(handle.id))
    assert till.paid == []


@pytest.mark.guarantee("An approved call runs with the values")
@each_caller
async def test_a_default_stays_as_it_was_shown(till):
    async with till.deploy(till.refund(10)):
        handle = await till.submit(40)
        await till.request()
    async with till.deploy(till.refund(1000)):
        assert await till.approve(handle) == ({"euros": 40, "days": 10}, "paid")
    assert till.paid == [{"euros": 40, "days": 10}]


@each_caller
async def test_a_parameter_that_nobody_has_seen_refuses_the_call(till):
    async def refund(euros: int, days: int = 10, closes_account: bool = True) -> str:
        """Pay back."""
        till.paid.append(euros)
        return "paid"

    async with till.deploy(till.refund()):
        handle = await till.submit(40)
        await till.request()
    async with till.deploy(refund):
        _, said = await till.approve(handle)
    assert CHANGED in said
    assert till.paid == []
    if till.caller != "langgraph":  # whose node finds that out, after the request has ended
        assert [request.outcome for request in till.approvals.all()] == ["refused"]


@pytest.mark.parametrize("caller", ["step", "LLMAgent", "pydantic-ai", "openai-agents"])
async def test_a_no_to_a_call_that_had_begun_under_a_higher_limit_says_that_it_may_have_acted(till):
    async def refund(euros: int, days: int = 10) -> str:
        """Pay back."""
        till.paid.append(euros)
        await asyncio.Event().wait()

    async with till.deploy(refund, lambda euros: euros > 100):
        handle = await till.submit(80)
        await eventually(lambda: till.paid)
    async with till.deploy(refund, lambda euros: euros > 50):
        till.approvals.deny((await till.request()).id, by="carol")
        said = str(await till.cashier.handle(handle.id))
    reviewer = "carol" if till.caller == "step" else "a person"
    assert f"{reviewer} denied it. An earlier try may have taken effect" in said


@pytest.mark.parametrize("caller", AGENTS)
async def test_a_model_learns_why_a_call_was_denied_but_not_who_of_the_staff_has_denied_it(till):
    async with till.deploy(till.refund()):
        handle = await till.submit(40)
        till.approvals.deny((await till.request()).id, by="staff:carol", reason="too much")
        said = str(await till.cashier.handle(handle.id))
    assert "a person denied it: too much" in said
    assert "carol" not in said


def times(factor):
    return Annotated[int, AfterValidator(lambda euros: euros * factor)]


@each_agent
async def test_the_rule_and_the_request_get_the_validated_value(till):
    async with till.deploy(till.refund(kind=times(20)), lambda euros: euros > 100):
        assert await till.approve(await till.submit(7)) == ({"euros": 140, "days": 10}, "paid")
    assert till.paid == [{"euros": 140, "days": 10}]


@each_agent
@pytest.mark.parametrize(("factor", "paid"), [(20, []), (1, [{"euros": 14, "days": 10}])])
async def test_after_a_change_of_a_validator_the_shown_value_runs_or_none(till, factor, paid):
    async with till.deploy(till.refund(kind=times(2))):
        handle = await till.submit(7)
        await till.request()
    async with till.deploy(till.refund(kind=times(factor))):
        shown, said = await till.approve(handle)
    assert shown["euros"] == 14
    assert till.paid == paid
    assert paid or CHANGED in said


@each_agent
async def test_a_rate_that_jumps_at_any_moment_changes_no_payment(till):
    async def pay_with_jump_after(count):
        validations = itertools.count()
        rate = Annotated[int, AfterValidator(lambda euros: euros * (2 if next(validations) < count else 20))]
        till.paid.clear()
        async with till.deploy(till.refund(kind=rate)):
            handle = await till.submit(7)
            request = await till.request()
            till.approvals.approve(request.id, by="carol")
            (said,) = await asyncio.gather(handle, return_exceptions=True)
        assert till.paid == ([] if CHANGED in str(said) else [request.decision["params"]])
        return next(validations)

    needed = await pay_with_jump_after(1000)
    assert till.paid
    for count in range(max(needed - 3, 0), needed):
        await pay_with_jump_after(count)


class Payment(BaseModel):
    amount: int
    reference: str = Field(default_factory=lambda: uuid.uuid4().hex)
    fee: int = Field(3, exclude=True)
    api_key: str = "sk-live-123"

    @field_validator("amount")
    @classmethod
    def in_cents(cls, euros):
        return euros * 100


@each_agent
async def test_a_new_default_of_each_call_is_pinned_and_a_secret_one_is_not_shown(till):
    async def refund(payment: Payment) -> str:
        """Pay back."""
        till.paid.append(payment)
        return "paid"

    async with till.deploy(refund, lambda payment: payment.amount > 100):
        # Pydantic AI offers the fields of an only parameter.
        till.model.calls = [("refund", {"amount": 4} if till.caller == "pydantic-ai" else {"payment": {"amount": 4}})]
        shown, said = await till.approve(await till.cashier.submit("Go.").stored())
    (payment,) = till.paid
    assert (said, payment.api_key) == ("paid", "sk-live-123")
    assert shown == {"payment": {"amount": 400, "reference": payment.reference, "fee": 3}}


@each_agent
async def test_the_stream_has_the_values_of_the_request(till):
    async with till.deploy(till.refund()):
        handle = await till.submit(40)
        await till.approve(handle)
        (item,) = [item async for _, item in handle.stream(all=True) if item["type"] == "approval"]
    assert item["arguments"] == {"euros": 40, "days": 10}


@pytest.mark.parametrize("caller", ["step"])
async def test_a_retry_asks_about_the_new_values(till):
    def deploy(function):
        app = till.app = App(till.store)
        step = app.step(approval=True)(function)

        @app.workflow
        async def cashier(text: str, euros: int) -> str:
            return await step(euros)

        till.cashier = cashier
        till.approvals = Approvals(app.tasks.store)
        return app.workers()

    async def refund(euros: int, days: int = 10, is_express: bool = True) -> str:
        return "paid"

    async with deploy(till.refund()):
        handle = await till.submit(40)
        await till.request()
    async with deploy(refund):
        with pytest.raises(TaskFailed, match=CHANGED):
            await till.approve(handle)
        retry = till.cashier.handle(till.app.tasks.requeue(handle.id))
        assert await till.approve(retry) == ({"euros": 40, "days": 10, "is_express": True}, "paid")


@pytest.mark.slow
@each_caller
async def test_a_call_that_is_killed_runs_again_with_the_approved_values_and_asks_nobody(till, tmp_path):
    till.model.calls = refunds(400)
    till.approvals = Approvals(App(till.store).tasks.store)
    program = ["-m", "tests.agent_contract.approval_desk", till.caller, till.model.url, till.store]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    worker = await asyncio.create_subprocess_exec(
        sys.executable, *program, cwd=tmp_path, env=environment, stdout=asyncio.subprocess.PIPE
    )
    try:
        task_id = (await worker.stdout.readline()).decode().strip()
        till.approvals.approve((await till.request()).id, by="carol")
        await eventually((tmp_path / "began").exists)
    finally:
        worker.kill()
        await worker.wait()
    async with till.deploy(till.refund(1000), lambda euros: False):
        till.app.tasks.revoke_claim(task_id, by="carol")  # in place of waiting for its lease
        assert await till.cashier.handle(task_id) == "paid"
    assert till.paid == [{"euros": 400, "days": 10}]
    assert len(till.approvals.all()) == 1
