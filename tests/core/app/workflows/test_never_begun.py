"""A step or a subtask that has never begun is not compensated, whatever has refused it."""

import asyncio
from contextlib import suppress

import pytest

from converge.app import App, GiveUp, Limit, TaskFailed, restart, sleep
from converge.coordination.approvals import Approvals
from converge.core.errors import StoreError
from tests.core.app.workflows.durable_programs import virtual

UP_TO_50 = {"debit": {"euros": {"max": 50}}}


class Bank:
    """An app whose `debit` is a "step", a "task" or a "workflow", and is compensated by a credit."""

    def __init__(self, kind, *, failures=0, **options):
        self.app = App()
        self.ledger = []

        @self.app.step
        async def credit(euros: int) -> None:
            self.ledger.append(euros)

        async def debit(euros: int) -> None:
            self.ledger.append(-euros)
            if len(self.ledger) <= failures:
                raise OSError("no reply")

        self.function = getattr(self.app, kind)(compensate=credit, **options)(debit)
        self.debit = self.function if kind == "step" else self.function.submit

    async def fail(self, body, meanwhile=None, **options):
        """Run a workflow that fails after `body` at the latest, and return the ledger after its cleanup."""
        workflow = self.app.workflow(body, name="buy", on_restart="carry")
        async with self.app:
            handle = workflow.options(**options).submit()
            if meanwhile is not None:
                await asyncio.sleep(5)
                meanwhile(handle)
            with pytest.raises(TaskFailed):
                await handle
            await asyncio.sleep(100)
            assert all(task.state.is_final for task in self.app.tasks.list_tasks())
        return self.ledger


KINDS = pytest.mark.parametrize("kind", ["step", "task", "workflow"])


@pytest.mark.soak_except("max-step", "total-step")
@KINDS
@pytest.mark.parametrize("limit", ["max", "total"])
@virtual
async def test_a_call_beyond_its_grant(kind, limit):
    bank = Bank(kind)

    async def buy():
        await bank.debit(20)
        await bank.debit(900)

    assert await bank.fail(buy, user="ann", may={"debit": {"euros": {limit: 50}}}) == [-20, 20]


@pytest.mark.soak_except("expired-step", "revoked-workflow")
@KINDS
@pytest.mark.parametrize("ending", ["expired", "revoked"])
@virtual
async def test_a_call_after_the_end_of_its_grant(kind, ending):
    bank = Bank(kind)

    async def buy():
        await bank.debit(20)
        await sleep("a while", 60)
        await bank.debit(30)

    def revoke(_handle):
        bank.app.tasks._grants.revoke("ann")

    options = {"expires": 30} if ending == "expired" else {"meanwhile": revoke}
    assert await bank.fail(buy, user="ann", **options) == [-20, 20]


@pytest.mark.soak_except("replay-step", "restart-task")
@KINDS
@pytest.mark.parametrize("then", ["replay", "restart"])
@virtual
async def test_a_refusal_that_was_caught_long_ago(kind, then):
    bank = Bank(kind)

    async def buy(is_first: bool = True):
        if is_first:
            await bank.debit(20)
            with suppress(TaskFailed):
                await bank.debit(900)
            await (sleep("a while", 60) if then == "replay" else restart(False))
        for task in bank.app.tasks.list_tasks() if not is_first else ():  # as retention may, after a restart
            if task.state.is_final:
                bank.app.tasks.forget(task.id)
        raise GiveUp("sold out")

    assert await bank.fail(buy, user="ann", may=UP_TO_50) == [-20, 20]


@virtual
async def test_of_parallel_steps_only_those_within_the_total_are_compensated():
    bank = Bank("step")

    async def buy():
        await asyncio.gather(bank.debit(30), bank.debit(30))

    assert await bank.fail(buy, user="ann", may={"debit": {"euros": {"total": 50}}}) == [-30, 30]


@pytest.mark.quick
@pytest.mark.parametrize("refusal", ["denied", "beyond the grant", "revoked while it waits"])
@virtual
async def test_a_step_that_needs_approval(refusal):
    bank = Bank("step", approval=True)

    async def buy():
        await bank.debit(900 if refusal == "beyond the grant" else 20)

    def decide(_handle):
        approvals = Approvals(bank.app.tasks.store)
        for request in approvals.waiting():
            bank.app.tasks._grants.revoke("ann")
            (approvals.deny if refusal == "denied" else approvals.approve)(request.id, by="bob")

    assert await bank.fail(buy, decide, user="ann", may=UP_TO_50) == []


@pytest.mark.soak_except("task")
@KINDS
@virtual
async def test_a_call_that_is_refused_only_in_its_second_try_is_compensated(kind):
    bank = Bank(kind, failures=1, retries=1, backoff=60)

    async def buy():
        await bank.debit(20)

    assert await bank.fail(buy, user="ann", expires=20) == [-20, 20]


@pytest.mark.parametrize("ending", ["cancel", "deadline"])
@virtual
async def test_a_subtask_that_ends_before_its_first_claim(ending):
    bank = Bank("task", limits=[Limit(per_second=0.001)])

    async def buy():
        await bank.debit(20)
        await bank.function.options(deadline=20).submit(30)

    assert await bank.fail(buy, (lambda handle: handle.cancel()) if ending == "cancel" else None) == [-20, 20]


@pytest.mark.parametrize("kind", ["task", pytest.param("workflow", marks=pytest.mark.soak)])
@virtual
async def test_a_subtask_whose_worker_rejects_its_arguments(kind, monkeypatch):
    bank = Bank(kind)
    monkeypatch.setattr(bank.function.typed, "to_inputs", lambda *_: {"euros": 20, "currency": "EUR"})  # newer code

    async def buy():
        await bank.debit(20)

    assert await bank.fail(buy) == []


@virtual
async def test_a_subtask_that_the_store_rejects(monkeypatch):
    bank = Bank("task")

    def reject(_task):
        raise StoreError("too large")

    async def buy():
        monkeypatch.setattr(bank.function._client, "submit", reject)
        await bank.debit(20)

    assert await bank.fail(buy) == []


@virtual
async def test_a_subtask_that_fails_for_a_refusal_below_it_is_compensated():
    bank = Bank("task")

    @bank.app.step
    async def close_cart() -> None:
        bank.ledger.append("closed")

    @bank.app.task(compensate=close_cart)
    async def shop() -> None:
        await bank.debit(900)

    async def buy():
        await shop.submit()

    assert await bank.fail(buy, user="ann", may=UP_TO_50) == ["closed"]
