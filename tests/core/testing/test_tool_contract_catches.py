"""The contract of tools fails for a tool with a mistake: each promise has its mutant."""

from collections.abc import Sequence
from typing import ClassVar

import pytest

from converge.core.tools import Tool
from converge.testing.tool import Example, ToolContract
from tests.core.testing.broken_tools import (
    AsksByARule,
    AsksForMore,
    BreaksWhenItIsCancelled,
    BreaksWithAFailure,
    HasNoName,
    HasNoSchema,
    HasNoTime,
    HasState,
    Mixes,
    PromisesToTakeNumbers,
    RenamesItself,
    ReturnsAnObject,
    ReturnsAnObjectInAThread,
    SaysNonsenseOfItself,
    Shortens,
    Sound,
    TakesAnything,
    UsesUpItsParams,
)


class Contract(ToolContract):
    examples: ClassVar[Sequence[Example]] = (
        Example({"text": "one"}, {"text": "one"}),
        Example({"text": "two"}, {"text": "two"}),
    )
    refused = ({}, {"text": 5})
    patience = 10.0


class WithoutResults(Contract):
    examples = (Example({"text": "one"}),)


MISTAKES: list[tuple[type[Sound], str]] = [
    (HasNoName, "it_is_registered_under_its_name"),
    (RenamesItself, "its_name_is_the_same_after_calls"),
    (SaysNonsenseOfItself, "where_it_runs_and_how_long_it_may_take_are_what_there_is"),
    (HasNoTime, "where_it_runs_and_how_long_it_may_take_are_what_there_is"),
    (HasNoSchema, "its_parameters_are_a_schema_that_the_examples_fit"),
    (AsksForMore, "its_parameters_are_a_schema_that_the_examples_fit"),
    (HasState, "another_process_can_import_it_if_it_is_declared_so"),
    (Shortens, "each_example_gives_its_result_wherever_it_may_run"),
    (ReturnsAnObject, "its_result_is_plain_data_where_it_runs_in_a_process"),
    (ReturnsAnObjectInAThread, "its_result_can_be_stored"),
    (PromisesToTakeNumbers, "it_takes_the_examples_as_a_model_sends_them"),
    (AsksByARule, "it_asks_for_approval_in_a_way_that_a_run_obeys"),
    (TakesAnything, "params_that_do_not_fit_fail_and_say_why"),
    (BreaksWithAFailure, "a_call_that_fails_does_not_change_the_next_one"),
    (Mixes, "calls_at_the_same_time_get_each_its_own_result"),
    (UsesUpItsParams, "it_leaves_the_params_as_they_were"),
    (BreaksWhenItIsCancelled, "a_call_that_is_cancelled_does_not_keep_the_next_one"),
]
FOUND = (AssertionError, ValueError)


@pytest.mark.parametrize(("kind", "test"), MISTAKES)
def test_a_mistake_is_found(kind: type[Tool], test: str) -> None:
    with pytest.raises(FOUND):
        getattr(Contract(), f"test_{test}")(kind())


@pytest.mark.soak
@pytest.mark.parametrize("test", sorted({test for _, test in MISTAKES}))
@pytest.mark.parametrize("contract", [Contract, WithoutResults])
def test_a_sound_tool_passes_the_same_tests(contract: type[ToolContract], test: str) -> None:
    getattr(contract(), f"test_{test}")(Sound())


def test_an_author_who_gives_no_example_is_told_so() -> None:
    with pytest.raises(AssertionError, match="give at least one example"):
        ToolContract().test_its_name_is_the_same_after_calls(Sound())


def test_a_tool_that_is_declared_not_to_be_importable_has_to_be_so() -> None:
    class Apart(Contract):
        importable = False

    Apart().test_another_process_can_import_it_if_it_is_declared_so(HasState())
    with pytest.raises(pytest.fail.Exception):
        Apart().test_another_process_can_import_it_if_it_is_declared_so(Sound())


class Prices:
    name = "prices"

    async def run(self, params):
        return {1: 9}.get(*params["ids"], 0)


def test_params_that_no_model_can_send_are_found_unless_no_model_calls_the_tool() -> None:
    class ByNumber(ToolContract):
        examples = (Example({"ids": {1: "tea"}}, 9),)

    prices = Prices()
    with pytest.raises(AssertionError, match=r"a run passes \{'ids': \{'1': 'tea'\}\} in place of"):
        ByNumber().test_it_takes_the_examples_as_a_model_sends_them(prices)
    prices.isolation = "inline"
    with pytest.raises(pytest.skip.Exception):
        ByNumber().test_it_takes_the_examples_as_a_model_sends_them(prices)


def test_each_test_of_the_contract_has_a_mutant() -> None:
    tests = {name.removeprefix("test_") for name in dir(ToolContract) if name.startswith("test_")}
    assert tests == {test for _, test in MISTAKES}
