"""No call of a reply vanishes, no good answer is refused, and no error hands a secret to the model."""

import json

import pytest

from converge.app import tool
from tests.llm.long.rig import Model, ask, call, calls


@tool
async def remind(customer: int) -> str:
    return "sent"


@pytest.mark.parametrize("native_calls", [pytest.param(True, marks=pytest.mark.soak), False])
def test_the_model_and_the_log_are_told_of_calls_beyond_32(native_calls, caplog):
    wanted = [("remind", {"customer": number}) for number in range(40)]
    in_words = json.dumps([{"name": name, "arguments": arguments} for name, arguments in wanted])
    model = Model(calls(*wanted) if native_calls else in_words)
    ask(model, [remind], native_calls=native_calls)
    assert model.last_text.count('"sent"') == 32
    assert "Your last 8 were not" in model.prompts[-1][-1].content
    assert "40 calls in one reply" in caplog.text


@pytest.mark.parametrize(
    "text",
    [
        '```json\n{"name": "shop", "port": 80}\n```\n\nSave this as config.json.',
        '[{"type": "cat"}, {"type": "dog"}] are your pets.',
        "[[1, 2], [3, 4]] is the matrix.",
        '["Hamlet"](http://127.0.0.1/hamlet) is a play.',
    ],
)
def test_an_answer_may_begin_as_json(text):
    assert ask(Model(text), [remind]) == text


@pytest.mark.parametrize(
    ("text", "native_calls"),
    [
        ('{"name": "remind", "arguments": {"customer": 1', True),
        ('{"name": "remnid", "parameters": {"customer": 1', True),
        ('```json\n[{"type": "SubmitTask", "task": \n```', True),
        ('{"port": 80', False),
    ],
)
def test_a_broken_call_is_still_corrected(text, native_calls):
    model = Model(text)
    assert ask(model, [remind], native_calls=native_calls) == "Done."
    assert "is not valid JSON" in model.last_text


def test_the_secrets_in_the_urls_of_an_error_do_not_reach_the_model():
    @tool
    async def weather() -> str:
        raise ConnectionError("no answer from http://ann:hunter2@127.0.0.1/weather?q=Atlantis&api_key=7c1e90b2")

    model = Model(call("weather"), call("weather"))
    ask(model, [weather])
    assert all("ann:***@127.0.0.1/weather?q=Atlantis&api_key=***" in result for result in model.results)
