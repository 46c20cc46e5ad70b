"""Each cell must be right, unless a row of `EXCEPTIONS` allows another verdict. Only those in `STOPS` may stop."""

import re
from collections.abc import Callable

from attrs import frozen

from tests.matrix.interruptions import INTERRUPTIONS
from tests.matrix.judge import Verdict, judge
from tests.matrix.shop.callees import Kind


@frozen
class Allowed:
    """`applies` gets the batch and the cell."""

    verdicts: tuple
    why: str
    applies: Callable
    failure: str | None = None
    """A pattern that one of the cell's errors must match."""

    def covers(self, batch, facts, verdict):
        if verdict not in self.verdicts or not self.applies(batch, facts.cell):
            return False
        return self.failure is None or any(re.search(self.failure, error) for error in facts.failures)


def refused(why, applies, failure):
    return Allowed((Verdict.REFUSED,), why, applies, failure=failure)


def silent(why, applies, verdict):
    return Allowed((verdict,), why, applies)


def runs_callee_anew(batch, cell):
    return INTERRUPTIONS[batch.interruption].reruns and not cell.caller.is_workflow


def is_rerun_with_random_id(batch, cell):
    return cell.callee_name == "random_id" and runs_callee_anew(batch, cell)


def has_own_agent_reworded(batch, cell):
    return cell.callee.kind is Kind.OWN_AGENT and batch.model == "reword"


def has_own_agent_skipped_ahead(batch, cell):
    return cell.callee.kind is Kind.OWN_AGENT and batch.model == "swap" and batch.interruption.endswith("_in")


def is_approval_outside_a_journal(batch, cell):
    is_recorded_step = cell.caller.is_workflow and cell.callee.kind is Kind.STEPS
    return batch.interruption.startswith("approval") and cell.callee.runs_in_caller and not is_recorded_step


def is_grant_for_own_agent(batch, cell):
    return batch.interruption == "grant" and cell.callee.kind is Kind.OWN_AGENT


def is_timeout_in_llm_agent(batch, cell):
    return batch.interruption == "timeout" and cell.caller_name in ("llm_tool", "thread_tool", "hook")


def is_grant_at_a_topic(batch, cell):
    return batch.interruption == "grant" and cell.callee.kind is Kind.TOPIC


def is_thread_after_a_cancel(batch, cell):
    return batch.interruption in ("cancel", "timeout") and cell.pays_in_thread


HIDDEN_BY_THE_SDK = "An error occurred while running the tool"

STOPS = {
    "a step makes another id, so the calls differ": is_rerun_with_random_id,
    "no reply is reused for an agent that the caller runs itself": has_own_agent_reworded,
    "such an agent pays B for the first time before it has repeated A": has_own_agent_skipped_ahead,
}

EXCEPTIONS = [
    refused("only a journal can wait for a person", is_approval_outside_a_journal, f"approv|{HIDDEN_BY_THE_SDK}"),
    refused("a grant cannot check such an agent's calls", is_grant_for_own_agent, f"grant|{HIDDEN_BY_THE_SDK}"),
    refused("an `LLMAgent` does not repeat what has timed out", is_timeout_in_llm_agent, "timed out|timeout"),
    silent("an event carries no grant", is_grant_at_a_topic, Verdict.BEYOND_GRANT),
    silent("nothing can stop a thread", is_thread_after_a_cancel, Verdict.RAN_ON),
]


def fault_of(batch, facts):
    """Return what is wrong with a cell that is over, or None."""
    verdict = judge(batch.interruption, facts)
    if verdict is not Verdict.RIGHT and not any(allowed.covers(batch, facts, verdict) for allowed in EXCEPTIONS):
        return verdict.value
    if facts.stops and not any(applies(batch, facts.cell) for applies in STOPS.values()):
        return "has stopped needlessly"
    return None


def assert_as_expected(batch, all_facts):
    """Fail with the facts of each wrong cell. It prints a line with the counts, which `pytest -rA` shows."""
    stopped = [str(facts.cell) for facts in all_facts if facts.stops]
    print(f"matrix: {len(all_facts)} cells, {len(stopped)} stopped", *stopped)  # noqa: T201
    faults = []
    for facts in all_facts:
        if fault := fault_of(batch, facts):
            title = f"{facts.cell} under {batch.interruption}, with the model {batch.model}, {fault}"
            faults.append(f"{title}\n{facts.describe()}")
    assert not faults, f"{len(faults)} of {len(all_facts)} cells are not as expected:\n\n" + "\n\n".join(faults)
