"""A value arrives as it was sent, equal and of the same type, or it is refused by name."""

import collections
import random
from datetime import date
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pydantic
import pytest

from converge.app import App, TaskFailed, receive
from converge.coordination.task_io import send_event
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import TaskSubmitter
from tests.core.app import typed_values as values
from tests.core.app.typed_values import LEAVES, generated, picture
from tests.core.runtime.conftest import until
from tests.thorough import THOROUGH


def echo(app, hint, seen=None, name="echo"):
    async def function(value):
        if seen is not None:
            seen.append(value)
        return value

    function.__annotations__ = {"value": hint, "return": hint}
    function.__name__ = function.__qualname__ = name
    return app.task(function)


async def test_each_value_of_each_kind_arrives_as_an_argument_and_as_a_result():
    app, seen = App(MemoryStore()), []
    tasks = [echo(app, hint, seen, f"echo{at}") for at, (hint, _) in enumerate(LEAVES)]
    async with app:
        for task, (_, sent) in zip(tasks, LEAVES, strict=True):
            for value in sent:
                result = await task.submit(value)
                assert picture(seen.pop()) == picture(result) == picture(value)


@pytest.mark.parametrize("seed", range(16 if THOROUGH else 1))
async def test_a_generated_value_arrives_or_is_refused(seed):
    app, seen, chance, calls = App(MemoryStore()), [], random.Random(seed), []
    for at in range(50):
        hint, make = generated(chance)
        try:
            task = echo(app, hint, seen, f"echo{at}")
        except TypeError:  # an ambiguous union in a field
            continue
        calls += [(task, make()) for _ in range(3)]
    refusals = []
    async with app:
        for task, value in calls:
            try:
                handle = task.submit(value)
            except TypeError as error:
                refusals.append(str(error))
            else:
                assert picture(await handle) == picture(seen.pop()) == picture(value)
    assert all("the argument 'value'" in text for text in refusals)
    assert len(calls) - len(refusals) > 130, refusals


@pytest.mark.parametrize(("hint", "number"), [(bool, np.True_), (int, np.int64(3)), (float, np.float32(0.5))])
@pytest.mark.parametrize("model", [values.guarded(), values.Aliased(read=True, is_sent=True)])
async def test_a_number_of_numpy_changes_no_model_beside_it(hint, number, model):
    app = App(MemoryStore())
    task = echo(app, tuple[hint, type(model)])
    async with app:
        assert picture(await task.submit((number, model))) == picture((number, model))


async def test_steps_events_topics_and_agents_keep_values_too():
    app, seen, sent = App(MemoryStore()), [], values.guarded()
    topic = app.topic("news", values.Guarded)
    topic.subscribe(lambda event: seen.append(event), each="machine")  # a subscriber needs a name and a module

    @app.step
    def step(value: values.Guarded) -> values.Guarded:
        return value

    @app.agent
    async def agent(value: values.Guarded) -> values.Guarded:
        return value

    child = echo(app, values.Guarded)

    @app.workflow
    async def flow() -> values.Guarded:
        return await child.submit(await agent.ask(await step(await receive("go", values.Guarded))))

    async with app:
        handle = flow.submit()
        await handle.send("go", sent)
        await topic.publish(await handle)
        await until(lambda: seen)
    assert picture(seen) == picture([sent])


@pytest.mark.parametrize(
    ("hint", "sent", "arrives"),
    [
        (float, 1, 1.0),
        (Path, "a", Path("a")),
        (list[int], (1,), [1]),
        (values.Payment, {"cents": 1}, values.Payment(1)),
        (list[values.Payment], (values.Refund(1, "late"),), [values.Refund(1, "late")]),
        (dict[str, int], collections.defaultdict(lambda: 1, a=2), collections.defaultdict(None, a=2)),
    ],
)
def test_a_value_of_a_related_type_is_converted_to_its_hint(hint, sent, arrives):
    app = App(MemoryStore())
    assert picture(app.run(echo(app, hint).submit(sent))) == picture(arrives)


@pytest.mark.parametrize(
    ("hint", "sent", "reason"),
    [
        (int, True, "Expected `int`, got `bool`"),
        (int, 2**64, "does not fit in 64 bits"),
        (values.Payment, values.Payment("1"), r"Expected `int`, got `str` - at `\$.cents`"),
        (values.Fee, values.Refund(1, "late"), "Fee has no field 'reason'"),
        (values.Fee, {"cents": 1, "cent": 2}, "Fee has no field 'cent'"),
        (values.Login, values.Login(password="changed"), "it would arrive as Login"),
        (values.Box[Any], values.Box[Any](item=pydantic.SecretStr("a")), "would be stored unencrypted"),
    ],
)
def test_what_cannot_arrive_is_refused_by_name(hint, sent, reason):
    with pytest.raises(TypeError, match=f"the argument 'value' cannot be stored: .*{reason}"):
        echo(App(MemoryStore()), hint).submit(sent)


@pytest.mark.parametrize(
    ("hint", "json", "arrives"),
    [
        (values.Guarded, {"cents": 2, "token": "t"}, values.Guarded(cents=2, token="t")),
        (values.Tagged, {"tag": "a"}, values.Tagged("a")),
        (values.Doubled, {"number": 2}, values.Doubled(2)),
        (values.Strict, values.STRICT.model_dump(mode="json"), values.STRICT),
        (values.Cat | values.Dog, {"kind": "dog"}, values.Dog(kind="dog")),
        (dict[int, date], {"7": "2030-01-01"}, {7: date(2030, 1, 1)}),
    ],
)
async def test_json_is_validated_once(hint, json, arrives):
    app = App(MemoryStore())
    task = echo(app, hint)
    async with app:
        submitter = TaskSubmitter(app.tasks)
        assert picture(await task.handle(submitter.submit("echo", {"value": json}))) == picture(arrives)
        with pytest.raises(TaskFailed, match="'value' does not fit"):
            await task.handle(submitter.submit("echo", {"value": 5}))


async def test_others_read_the_plain_form_and_cannot_submit_the_exact_one():
    app = App(MemoryStore())
    task = echo(app, list[values.Cat])
    async with app:
        handle = task.submit([values.Cat()])
        await handle
        stored = app.tasks.get_task(handle.id)
        assert stored.result == [{"kind": "cat"}]
        with pytest.raises(ValueError, match="reserved"):
            TaskSubmitter(app.tasks).submit("echo", stored.inputs)
        with pytest.raises(ValueError, match="reserved"):
            send_event(app.tasks, handle.id, "go", stored.inputs["value"])


async def test_a_waiting_task_gets_the_default_of_a_field_that_a_deploy_has_added():
    store = MemoryStore()
    before = pydantic.create_model("Change", name=(str, "a"))
    after = pydantic.create_model("Change", name=(str, "a"), email=(str, "b"))
    async with App(store) as old, App(store) as new:
        inputs = echo(old, before).typed.to_inputs((before(),), {})
        assert await echo(new, after).typed.call(inputs) == after(name="a")


@pytest.mark.parametrize("sent", ["A+", 12, True, None])
async def test_a_literal_may_mix_types(sent):
    app = App(MemoryStore())
    task = echo(app, Literal["A+", 12, True] | None)
    async with app:
        assert repr(await task.submit(sent)) == repr(sent)


def test_the_refusal_of_a_literal_does_not_blame_a_value_that_is_allowed():
    with pytest.raises(TypeError, match="Literal may only contain"):
        echo(App(MemoryStore()), Literal["A+", b"x"])
