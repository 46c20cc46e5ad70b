"""An input reaches the program's own functions with the type that it was sent with, or the task stops."""

from datetime import date
from decimal import Decimal

import pytest

from converge.app import App, TaskFailed
from converge.extensions.llm import LLMAgent, ScriptedProvider


def about(day: date, credit: Unknown = None) -> str:  # noqa: F821
    return repr((day, credit))


def about_in_quotes(day: "date", credit: "Unknown" = None) -> str:  # noqa: F821, UP037
    return repr((day, credit))


async def instructions(function, **inputs):
    app = App("memory")
    model = ScriptedProvider(lambda messages: messages[0].content.splitlines()[-1])
    desk = app.add("desk", LLMAgent, model, system_prompt=["Be brief.", function])
    async with app:
        return await desk.ask("Are you open?", day=date(2030, 1, 1), **inputs)


@pytest.mark.parametrize("function", [about, about_in_quotes])
class TestAHintThatCannotBeResolved:
    async def test_changes_no_other_parameter(self, function):
        assert await instructions(function) == repr((date(2030, 1, 1), None))

    async def test_is_not_needed_for_builtins(self, function):
        assert await instructions(function, credit={"a": ["1"]}) == repr((date(2030, 1, 1), {"a": ["1"]}))

    @pytest.mark.parametrize("credit", [Decimal("1.10"), {"a": [Decimal(1)]}])
    async def test_stops_the_task_if_its_input_would_lose_its_type(self, function, credit):
        with pytest.raises(TaskFailed, match=r"'credit' would lose its type.*'Unknown'"):
            await instructions(function, credit=credit)
