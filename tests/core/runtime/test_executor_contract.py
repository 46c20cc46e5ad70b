"""The contract of executors, over those of core and over one that wraps another."""

import pickle
from collections.abc import Iterable, Sequence
from typing import Any

import pytest

from converge.core.agent import Outcome
from converge.core.decisions import Decision
from converge.plugins import default_manager
from converge.runtime._processes.executor import ProcessExecutor
from converge.runtime.executor import StandardExecutor
from converge.testing.executor import ExecutorContract, MakeExecutor


@pytest.mark.soak_cases(
    "test_what_a_tool_returns_is_the_value_of_its_outcome",
    "test_a_tool_that_raises_has_failed_and_the_text_says_what_it_raised",
    "test_a_tool_that_ends_the_program_ends_only_its_call",
    "test_params_that_do_not_fit_have_failed",
    "test_a_tool_that_is_not_there_is_refused",
    "test_a_tool_that_is_registered_later_is_found",
    "test_a_tool_that_blocks_does_not_hold_up_the_event_loop",
    "test_calls_of_one_executor_at_the_same_time_get_each_its_own_outcome",
    "test_an_execution_that_is_cancelled_ends_and_the_next_one_is_carried_out",
    "test_calls_run_for_the_user_of_their_grant_and_up_to_its_total",
    "test_a_call_that_needs_approval_waits_and_runs_once_it_is_approved",
    "test_only_the_tools_on_the_allowlist_run",
    "test_a_call_fails_at_its_timeout_and_may_have_been_done",
)
class TestStandardExecutor(ExecutorContract):
    @pytest.fixture
    def make(self) -> MakeExecutor:
        return StandardExecutor


class TestStandardExecutorWithThreads(ExecutorContract):
    @pytest.fixture
    def make(self) -> MakeExecutor:
        def make(agent_id: str, *context: Any, **options: Any) -> StandardExecutor:
            return StandardExecutor(agent_id, *context, tool_isolation="thread", **options)

        return make


@pytest.mark.soak_cases(
    "test_a_tool_that_raises_has_failed_and_the_text_says_what_it_raised",
    "test_a_tool_that_ends_the_program_ends_only_its_call",
    "test_params_that_do_not_fit_have_failed",
    "test_a_tool_that_is_not_there_is_refused",
    "test_a_tool_that_is_registered_later_is_found",
    "test_a_tool_that_blocks_does_not_hold_up_the_event_loop",
    "test_calls_of_one_executor_at_the_same_time_get_each_its_own_outcome",
    "test_an_execution_that_is_cancelled_ends_and_the_next_one_is_carried_out",
    "test_each_call_has_a_key_of_its_own_within_the_attempt_at_its_task",
    "test_calls_run_for_the_user_of_their_grant_and_up_to_its_total",
    "test_a_call_that_needs_approval_waits_and_runs_once_it_is_approved",
    "test_only_the_tools_on_the_allowlist_run",
)
class TestProcessExecutor(ExecutorContract):
    @pytest.fixture
    def make(self) -> MakeExecutor:
        return ProcessExecutor


class KeepsCallsLocal(StandardExecutor):
    async def run_elsewhere(self, job, call):
        return await super().run_elsewhere(pickle.loads(pickle.dumps(job)), call)


@pytest.mark.soak_cases(
    "test_what_a_tool_returns_is_the_value_of_its_outcome",
    "test_params_that_do_not_fit_have_failed",
    "test_a_tool_that_is_not_there_is_refused",
    "test_a_tool_that_is_registered_later_is_found",
    "test_calls_of_one_executor_at_the_same_time_get_each_its_own_outcome",
    "test_an_execution_that_is_cancelled_ends_and_the_next_one_is_carried_out",
    "test_each_call_has_a_key_of_its_own_within_the_attempt_at_its_task",
    "test_calls_run_for_the_user_of_their_grant_and_up_to_its_total",
    "test_a_call_that_needs_approval_waits_and_runs_once_it_is_approved",
    "test_only_the_tools_on_the_allowlist_run",
    "test_a_call_fails_at_its_timeout_and_may_have_been_done",
)
class TestRunElsewhere(ExecutorContract):
    @pytest.fixture
    def make(self) -> MakeExecutor:
        return KeepsCallsLocal


@pytest.mark.soak_cases(
    "test_what_a_tool_returns_is_the_value_of_its_outcome",
    "test_a_tool_that_raises_has_failed_and_the_text_says_what_it_raised",
    "test_a_tool_that_ends_the_program_ends_only_its_call",
    "test_params_that_do_not_fit_have_failed",
    "test_a_tool_that_is_not_there_is_refused",
    "test_a_tool_that_is_registered_later_is_found",
    "test_a_tool_that_blocks_does_not_hold_up_the_event_loop",
    "test_calls_of_one_executor_at_the_same_time_get_each_its_own_outcome",
    "test_an_execution_that_is_cancelled_ends_and_the_next_one_is_carried_out",
    "test_each_call_has_a_key_of_its_own_within_the_attempt_at_its_task",
    "test_calls_run_for_the_user_of_their_grant_and_up_to_its_total",
    "test_a_call_that_needs_approval_waits_and_runs_once_it_is_approved",
    "test_only_the_tools_on_the_allowlist_run",
    "test_a_call_fails_at_its_timeout_and_may_have_been_done",
)
class TestAsAPlugin(ExecutorContract):
    @pytest.fixture
    def make(self) -> MakeExecutor:
        def make(agent_id: str, network: Any, task_manager: Any, pool_manager: Any, **context: Any) -> Any:
            table = {"use": "standard", "tool_timeout_sec": 30, "tool_limits": {"memory_mb": 1024}}
            context |= {"network": network, "task_manager": task_manager, "pool_manager": pool_manager}
            return default_manager().build("executor", table, agent_id=agent_id, **context)

        return make


class Wrapping:
    """Hands everything on to another executor, without tools, policies and handlers."""

    def __init__(self, agent_id: str, network: Any, task_manager: Any, pool_manager: Any) -> None:
        self._inner = StandardExecutor(agent_id, network, task_manager, pool_manager)

    async def execute(self, decisions: Iterable[Decision]) -> Sequence[Outcome]:
        return await self._inner.execute(decisions)


class TestWrappingExecutor(ExecutorContract):
    takes_handlers = takes_policies = runs_tools = False

    @pytest.fixture
    def make(self) -> MakeExecutor:
        return Wrapping
