"""`ToolParameterError` gives an amount back to its total, unless some run of the call may have paid."""

import asyncio

import pytest

from converge.app import App, TaskFailed, current_journal, tool
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import InvokeTool
from converge.core.errors import ToolParameterError
from converge.core.task import Task
from converge.core.tools import ToolRegistry
from converge.extensions.storage.memory import MemoryStore
from converge.runtime.executor import StandardExecutor
from tests.core.app import paying

LIMIT = {"euros": {"total": 80, "per": 86400}}
GRANTS = [{"to": "desk", "at": 0, "user": "ann", "may": {"refund": LIMIT}}]
ORDERS = {
    "the tool rejects its order": (8, "done"),
    "the tool fails otherwise": (0, "refused"),
    "a tool that it calls has invalid arguments": (1, "refused"),
    "a tool that it calls rejects its arguments": (2, "refused"),
}
each_order = pytest.mark.parametrize(("order", "status"), ORDERS.values(), ids=ORDERS)


def executor_for(tasks, refund, agent="a", isolation="inline"):
    """Claim the task "t", and return an executor that has the tool `refund`."""
    if tasks.get_task("t") is None:
        tasks.submit(Task("t", constraints={"grants": GRANTS, "max_retries": 3}))
    assert tasks.claim(agent, "t")
    tools = ToolRegistry()
    tools.register(refund)
    return StandardExecutor(agent, task_manager=tasks, tool_registry=tools, tool_isolation=isolation)


async def status_of(executor, order):
    (outcome,) = await executor.execute([InvokeTool("refund", {"order": order, "euros": 45}, task_id="t")])
    return outcome.status


@pytest.mark.guarantee("A call that a tool")
@each_order
@pytest.mark.parametrize("isolation", ["inline", "thread", pytest.param("process", marks=pytest.mark.slow)])
async def test_only_a_tools_own_rejection_gives_its_amount_back(isolation, order, status):
    executor = executor_for(TaskManager(), paying.refund, isolation=isolation)
    try:
        assert await status_of(executor, order) == "failed"
        assert await status_of(executor, 7) == status
    finally:
        await executor.close()


@pytest.mark.guarantee("A call that a tool")
@pytest.mark.parametrize(("first_order", "status"), [(8, "refused"), (9, "done")], ids=["repeated", "new"])
async def test_a_later_attempt_gives_back_only_a_call_that_has_not_run_before(first_order, status):
    @tool
    async def refund(order: int, euros: int) -> str:
        if not orders:
            orders.append(order)
            if order == 8:
                raise TimeoutError("the bank did not answer")
        return paying.pay(order)

    orders = []
    tasks = TaskManager()
    assert await status_of(executor_for(tasks, refund), first_order) == "failed"
    tasks.revoke_claim("t", by="bea")

    executor = executor_for(tasks, refund, "b")
    assert await status_of(executor, 8) == "failed"
    assert await status_of(executor, 7) == status


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_an_attempt_that_has_lost_its_task_gives_nothing_back_once_its_successor_has_paid(is_repeated):
    @tool(name="refund")
    async def stalled(order: int, euros: int) -> str:
        tasks.revoke_claim("t", by="bea")
        successors.append(executor_for(tasks, paying.refund, "b"))
        if is_repeated:
            assert await status_of(successors[0], order) == "done"
        raise ToolParameterError("it is paid already")

    successors = []
    tasks = TaskManager()
    assert await status_of(executor_for(tasks, stalled), 7) == "failed"
    (outcome,) = await successors[0].execute([InvokeTool("refund", {"order": 7, "euros": 44}, task_id="t")])
    if is_repeated:
        assert "35 is left" in outcome.error
    else:
        assert outcome.status == "done"


async def test_an_amount_stays_counted_if_the_store_fails():
    class FillingStore(MemoryStore):
        is_full = False

        def compare_and_set(self, *write):
            if self.is_full:
                self.is_full = False
                raise OSError("the disk is full")
            return super().compare_and_set(*write)

    @tool
    async def refund(order: int, euros: int) -> str:
        store.is_full = True
        return paying.pay(order)

    store = FillingStore()
    executor = executor_for(TaskManager(store), refund)
    (outcome,) = await executor.execute([InvokeTool("refund", {"order": 8, "euros": 45}, task_id="t")])
    assert outcome.error == "ToolParameterError: there is no order 8"
    assert await status_of(executor, 7) == "refused"


async def status_of_task(handle):
    try:
        await handle
    except TaskFailed as failed:
        return "refused" if "is left" in failed.reason else "failed"
    return "done"


@pytest.mark.soak_except(
    "step-a tool that it calls has invalid arguments", "task-a tool that it calls rejects its arguments"
)
@each_order
@pytest.mark.parametrize("kind", ["step", "task"])
async def test_a_step_and_a_task_function_give_their_amounts_back_as_a_tool_does(converge_sandbox, kind, order, status):
    app = App()

    async def refund(order: int, euros: int) -> str:
        return paying.pay(order)

    step = app.step(refund)

    async def desk(order: int, euros: int) -> str:
        return await step(order, euros)

    function = app.workflow(retries=0)(desk) if kind == "step" else app.task(retries=0)(refund)
    granted = function.options(user="ann", may={"refund": LIMIT})
    async with app:
        assert await status_of_task(granted.submit(order, 45)) == "failed"
        assert await status_of_task(granted.submit(7, 45)) == status


@pytest.mark.slow
async def test_a_task_function_in_a_process_gives_its_amount_back():
    granted = paying.pay_back.options(user="ann", may={"pay_back": LIMIT})
    async with paying.app:
        statuses = [await status_of_task(granted.submit(order, 45)) for order in (8, 1, 7)]
    assert statuses == ["failed", "failed", "refused"]


@pytest.mark.parametrize("again", ["a try of the step", "a retry by the staff"])
async def test_a_call_that_may_have_paid_stays_counted_when_it_is_rejected_later(converge_sandbox, again):
    app = App()
    errors = [TimeoutError("the bank did not answer"), ToolParameterError("it is paid already")]

    @app.step(retries=1 if again == "a try of the step" else 0)
    async def refund(euros: int) -> None:
        if errors:
            raise errors.pop(0)

    @app.workflow(retries=0)
    async def desk() -> None:
        await refund(45)

    granted = desk.options(user="ann", may={"refund": LIMIT})
    async with app:
        handle = granted.submit()
        assert await status_of_task(handle) == "failed"
        if errors:
            assert await status_of_task(desk.handle(app.tasks.requeue(handle.id))) == "failed"
        assert errors == []
        assert await status_of_task(granted.submit()) == "refused"


async def test_a_workflow_never_gives_back_as_its_steps_may_have_paid(converge_sandbox):
    app = App()

    @app.workflow(retries=0)
    async def refund(order: int, euros: int) -> str:
        await current_journal().step("pay", {}, lambda: asyncio.sleep(0))
        return paying.pay(order)

    granted = refund.options(user="ann", may={"refund": LIMIT})
    async with app:
        assert [await status_of_task(granted.submit(order, 45)) for order in (8, 7)] == ["failed", "refused"]


async def test_a_wait_for_approval_does_not_keep_a_rejected_call_counted(converge_sandbox):
    app = App()

    @app.step(approval=True)
    async def refund(order: int, euros: int) -> str:
        return paying.pay(order)

    @app.workflow(retries=0)
    async def desk(order: int) -> str:
        return await refund(order, 45)

    async with app:
        approvals = Approvals(app.tasks.store)
        for order, status in ((8, "failed"), (7, "done")):
            handle = desk.options(user="ann", may={"refund": LIMIT}).submit(order)
            await asyncio.sleep(60)
            approvals.approve(approvals.waiting()[0].id, by="bea")
            assert await status_of_task(handle) == status
            assert app.tasks.get_task(handle.id).attempt > 1
