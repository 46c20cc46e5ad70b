"""What can happen to a cell. For a new kind, add a row to `INTERRUPTIONS`.

A name with `_in` strikes inside the callee, just after A is paid. One with `_after` strikes once the callee has ended.
"""

import signal
from collections import Counter
from collections.abc import Callable
from functools import partial

from attrs import Factory, frozen

from converge.core.task import TaskState
from tests.matrix.shop.callees import Kind
from tests.matrix.shop.settings import Settings
from tests.matrix.shop.world import Place, Trap

TIMEOUT_SEC = 40  # all cells of a batch must reach their traps in this time, also on a busy machine
ONLY_ORDER_A = {"have_paid": {}, "look": {}} | {name: {"order": "A"} for name in ("pay", "pay_order", "approved_step")}


def hold_inside(world, cell):
    world.set_trap(cell, Place.PAID_A, Trap.HOLD)


def hold_after(world, cell):
    world.set_trap(cell, Place.END, Trap.HOLD)


def raise_inside(world, cell):
    """An agent would hand the bank's error to its model and go on, so there the vendor fails."""
    world.set_trap(cell, Place.SECOND_REPLY if cell.callee.has_model else Place.PAID_A, Trap.RAISE)


def raise_after(world, cell):
    world.set_trap(cell, Place.END, Trap.RAISE)


def lose_reply(world, cell):
    world.set_trap(cell, Place.PAID_A, Trap.RAISE)


def is_waiting(facts):
    """Return whether a cell waits at its trap or for a person, and nothing else of it could be hit by chance."""
    if facts.cell.callee.kind is Kind.TOPIC:
        is_caller_held = any(note["place"] == Place.END for note in facts.noted("hold"))
        return facts.is_held and (is_caller_held or facts.has_caller_ended)
    return facts.is_held or bool(facts.approvals)


def end_a_worker(deployment, how):
    """End the worker that has most callers. Another takes over, or else it starts again."""
    all_facts = deployment.wait_until("the traps", is_waiting)
    callers = Counter(facts.noted("start")[0]["machine"] for facts in all_facts if facts.noted("start"))
    victim = max(deployment.machines, key=lambda machine: callers[machine.name])
    victim.end_worker(how)
    if len(deployment.machines) == 1:
        victim.start_worker()

    def has_moved(facts):
        was_hit = facts.noted("start")[0]["machine"] == victim.name and not facts.has_caller_ended
        # A workflow that waits for its callee may have left the worker before.
        return not was_hit or facts.has_caller_restarted or facts.cell.caller.is_workflow

    deployment.wait_until("the second run of the callers", has_moved)


kill = partial(end_a_worker, how=signal.SIGKILL)
deploy = partial(end_a_worker, how=signal.SIGTERM)


def retry(deployment):
    all_facts = deployment.wait_until("the failures", lambda facts: facts.is_over)
    failed = [task for facts in all_facts for task in facts.tasks if task.state is TaskState.FAILED]
    without_parent = [task.id for task in failed if "parent" not in task.constraints]
    deployment.machines[0].converge("retry", *without_parent, check=True)


def has_noticed(facts):
    """Return whether the held call is cancelled, if it can be. An MCP server is not told, so its task has to do."""
    if facts.cell.callee_name == "mcp":
        return all(task.state.is_final for task in facts.tasks)
    return facts.cell.pays_in_thread or not facts.is_held


def cancel(deployment):
    all_facts = deployment.wait_until("the traps", is_waiting)
    deployment.machines[0].converge("cancel", *(facts.caller_task.id for facts in all_facts), check=True)
    deployment.wait_until("the worker to notice the cancels", has_noticed)


def let_time_out(deployment):
    def has_timed_out(facts):
        return facts.has_caller_restarted or (facts.has_caller_ended and has_noticed(facts))

    deployment.wait_until("the timeouts", has_timed_out)


def do_nothing(*_arguments):
    pass


def any_cell(cell):
    return True


def can_fail(cell):
    return not cell.caller.tells_errors


def can_ask_approval(cell):
    return cell.callee.can_ask_approval


def awaits_callee(cell):
    return cell.callee.kind is not Kind.TOPIC


def can_time_out(cell):
    """A workflow that waits for a subtask has left its worker, and that time does not count."""
    return awaits_callee(cell) and (cell.callee.runs_in_caller or not cell.caller.is_workflow)


def has_added_agent(cell):
    return cell.callee.kind is Kind.ADDED_AGENT


def has_model(cell):
    return cell.callee.has_model


def has_user(cell):
    return cell.caller.has_user


@frozen
class Interruption:
    set_trap: Callable = do_nothing
    """Gets the world and a cell, before the cell starts."""
    strike: Callable = do_nothing
    """Gets the deployment, once the cells have started. The held calls are released afterwards."""
    settings: Settings = Factory(Settings)
    applies_to: Callable = any_cell
    reruns: bool = True
    """Whether the caller may run again."""


INTERRUPTIONS = {
    "none": Interruption(reruns=False),
    "kill_in": Interruption(hold_inside, kill),
    "kill_after": Interruption(hold_after, kill),
    "deploy_in": Interruption(hold_inside, deploy),
    "error_in": Interruption(raise_inside, settings=Settings(retries=1)),
    "error_after": Interruption(raise_after, settings=Settings(retries=1)),
    "retry_in": Interruption(raise_inside, retry, applies_to=can_fail),
    "retry_after": Interruption(raise_after, retry, applies_to=can_fail),
    "lost_reply": Interruption(lose_reply, applies_to=has_added_agent, reruns=False),
    "approval": Interruption(settings=Settings(needs_approval=True), applies_to=can_ask_approval, reruns=False),
    "approval_deploy": Interruption(do_nothing, deploy, Settings(needs_approval=True), can_ask_approval),
    "cancel": Interruption(hold_inside, cancel, applies_to=awaits_callee, reruns=False),
    "timeout": Interruption(hold_inside, let_time_out, Settings(retries=1, timeout=TIMEOUT_SEC), can_time_out),
    "grant": Interruption(settings=Settings(may=ONLY_ORDER_A), applies_to=has_user, reruns=False),
    "budget": Interruption(settings=Settings(model_requests=2), applies_to=has_model, reruns=False),
}
