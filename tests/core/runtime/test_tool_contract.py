"""The contract of tools, over tools of each kind."""

from typing import Any

import pytest

from converge.core.tools import Tool
from converge.testing.tool import Example, ToolContract
from tests.core.runtime.plain_tools import Plain, word_count, word_count_async


class Stateful:
    """An object that no other process can find."""

    name = "stateful"

    def __init__(self, offset: int) -> None:
        self._offset = offset

    def run(self, params: dict[str, Any]) -> int:
        return self._offset + int(params.get("x", 0))


@pytest.mark.soak_cases(
    "test_each_example_gives_its_result_wherever_it_may_run",
    "test_params_that_do_not_fit_fail_and_say_why",
    "test_a_call_that_fails_does_not_change_the_next_one",
    "test_calls_at_the_same_time_get_each_its_own_result",
    "test_a_call_that_is_cancelled_does_not_keep_the_next_one",
)
class TestWordCount(ToolContract):
    examples = (
        Example({"text": "a b a"}, {"a": 2, "b": 1}),
        Example({"text": "abc b", "longest": 1}, {"b": 1}),
    )
    refused = ({}, {"text": 5}, {"text": "a", "size": 1})

    @pytest.fixture
    def subject(self) -> Tool:
        return word_count


class TestAsyncWordCount(ToolContract):
    examples = (Example({"text": "a b a"}, {"a": 2, "b": 1}),)
    refused = ({},)

    @pytest.fixture
    def subject(self) -> Tool:
        return word_count_async


@pytest.mark.soak_cases(
    "test_each_example_gives_its_result_wherever_it_may_run",
    "test_its_result_is_plain_data_where_it_runs_in_a_process",
    "test_params_that_do_not_fit_fail_and_say_why",
    "test_a_call_that_fails_does_not_change_the_next_one",
)
class TestPlain(ToolContract):
    examples = (Example({"text": "abc"}, 3), Example({"text": ""}))
    refused = ({},)

    @pytest.fixture
    def subject(self) -> Tool:
        return Plain()


class TestStateful(ToolContract):
    importable = False
    examples = (Example({"x": 1}, 6), Example({}, 5))

    @pytest.fixture
    def subject(self) -> Tool:
        return Stateful(5)
