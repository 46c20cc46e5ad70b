"""An LLM agent of an app: it resumes, keeps customers apart, sees whole values, and stays within budgets."""

import asyncio
import json
import logging
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import NotRequired, TypedDict

import jsonschema
import pytest

from converge.app import App, TaskFailed
from converge.core.identity import Identity
from converge.core.tools import tool
from converge.extensions.llm import (
    Attachment,
    Budget,
    ChatMessage,
    ContextFull,
    LLMAgent,
    MemoryWindow,
    Reply,
    Reservation,
    ScriptedProvider,
    Usage,
    result_schema,
    retrying,
)
from converge.extensions.llm.adapters import Conversation
from converge.extensions.storage.memory import MemoryStore
from tests.core.app.failure_records import attempts_of, record_of
from tests.core.app.workflows.running import finish, virtual, work
from tests.llm.agent import in_a_process
from tests.llm.agent.conftest import Model, TextModel, ask, calls

PNG = b"\x89PNG\r\n\x1a\n" + bytes(9)


@dataclass
class Order:
    due: date


@pytest.fixture
def app():
    return App(MemoryStore())


@pytest.fixture
def paid():
    return []


@pytest.fixture
def pay(paid):
    @tool
    async def pay() -> Order:
        paid.append(1)
        return Order(date(2031, 5, 4))

    return pay


@pytest.mark.quick
@virtual
async def test_a_deploy_repeats_only_the_call_in_flight_and_the_stream_says_so(app, pay, paid):
    model = ScriptedProvider(lambda shown: asyncio.sleep(5, "It is paid.") if paid else calls(("pay", {})))
    handle = app.add("desk", LLMAgent, model, tools=[pay]).submit("Pay.")
    await work(app)
    assert await finish(app, handle) == "It is paid."
    assert (len(model.asked), paid, model.asked[2]) == (3, [1], model.asked[1])
    assert model.asked[2].messages[-1].content == '{"due":"2031-05-04"}'
    items = [item async for _, item in handle.stream()]
    assert [item.get("turn") or item["type"] for item in items[:5]] == [1, "tool_call", "tool_result", 2, 2]
    assert "".join(item["text"] for item in items[5:]) == "It is paid."


@pytest.mark.parametrize("native", [True, pytest.param(False, marks=pytest.mark.soak)])
@virtual
async def test_a_deploy_that_renames_a_tool_does_not_repeat_its_call(app, pay, paid, native):
    call = calls(("pay", {})) if native else '{"name": "pay", "arguments": {}}'
    model = ScriptedProvider(lambda _: asyncio.sleep(5, "Too late.") if paid else call)
    handle = app.add("desk", LLMAgent, model, tools=[pay], native_calls=native).submit("Pay.")
    await work(app)

    @tool
    async def pay_back() -> None:
        paid.append(2)

    deployed, model = App(app.tasks.store), ScriptedProvider(lambda shown: f"Seen: {shown[-1].content}")
    desk = deployed.add("desk", LLMAgent, model, "New words.", tools=[pay_back], native_calls=native)
    assert "2031-05-04" in await finish(deployed, desk.handle(handle.id))
    assert paid == [1]


@virtual
async def test_a_task_that_the_model_gives_up_has_a_cause_and_the_log_of_its_tools(app):
    @tool
    async def look() -> None:
        logging.getLogger("desk").warning("the shelf is empty")

    model = Model(calls(("look", {})), calls(("FailTask", {"reason": "no stock", "retry": False})))
    handle = app.add("desk", LLMAgent, model, tools=[look]).submit("Find it.")
    with pytest.raises(TaskFailed, match="no stock"):
        await finish(app, handle)
    [attempt] = attempts_of(app.tasks, handle.id)
    assert record_of(app.tasks, handle.id).cause == "GiveUp"
    assert "the shelf is empty" in attempt["log"]


@virtual
async def test_results_and_arguments_may_grow_with_max_output_tokens(app):
    @tool
    async def file(text: str) -> None:
        filed.append(text)

    text, filed = "語" * 30_000, []
    brief = app.add("brief", LLMAgent, ScriptedProvider(lambda _: text))
    model = Model(calls(("file", {"text": text})), text)
    long = app.add("long", LLMAgent, model, tools=[file], max_output_tokens=32_000)
    with pytest.raises(TaskFailed, match="at most 65536 are allowed, unless max_output_tokens is raised"):
        await finish(app, brief.ask("Translate."))
    assert (await finish(app, long.ask("Translate.")), filed) == (text, [text])


@pytest.mark.parametrize(
    ("kind", "replies", "result"),
    [
        (Order, ['{"due": "tomorrow"}', '{"due": "2031-05-04"}'], Order(date(2031, 5, 4))),
        (Decimal, ['"1,10 EUR"', '"1.10"'], Decimal("1.10")),
        (list[int], ["[3.0]"], [3]),
    ],
)
@virtual
async def test_a_reply_is_corrected_until_the_caller_can_convert_it(app, kind, replies, result):
    desk = app.add("desk", LLMAgent, Model(*replies)).returning(kind)
    assert repr(await finish(app, desk.ask("Read."))) == repr(result)


@virtual
async def test_a_result_that_only_fits_the_schema_is_named_in_the_error(app):
    with pytest.raises(TypeError, match="desk returned 'noon', which is not a valid datetime"):
        await finish(app, app.add("desk", LLMAgent, Model('"noon"')).returning(datetime).ask("When?"))


@virtual
async def test_a_retry_asks_again_but_repeats_no_tool(app, pay, paid):
    model = Model(calls(("pay", {})), "", "", "Done.")
    desk = app.add("desk", LLMAgent, model, tools=[pay])
    with pytest.raises(TaskFailed, match="no usable reply: it was empty") as failed:
        await finish(app, desk.submit("Pay."))
    assert await finish(app, desk.handle(app.tasks.requeue(failed.value.task_id))) == "Done."
    assert (paid, model.shown[3]) == ([1], model.shown[1])


@virtual
async def test_sessions_run_side_by_side_each_with_its_own_history(app, caplog):
    model = ScriptedProvider(lambda shown: asyncio.sleep(1, " ".join(one.content for one in shown[1::2])))
    desk = app.add("desk", LLMAgent, model, concurrency=50, memory=MemoryWindow(messages=2))
    handles = [desk.options(session=str(who)).submit(f"{who}{turn}") for turn in "abc" for who in range(50)]
    async with app.workers(), asyncio.timeout(5):
        answers = await asyncio.gather(*handles)
    assert answers[100:] == [f"{Conversation.GAP.question} {who}b {who}c" for who in range(50)]
    assert "2 earlier messages are left out" in caplog.text


@virtual
async def test_a_history_that_a_deploy_has_no_room_for_is_logged(app, caplog):
    await finish(app, app.add("desk", LLMAgent, Model("Hello.")).options(session="ann").ask("Hi."))
    deployed = App(app.tasks.store)
    desk = deployed.add("desk", LLMAgent, Model("Yes."), memory=MemoryWindow(bytes=8))
    await finish(deployed, desk.options(session="ann").ask("Ok?"))
    assert "2 earlier messages are left out" in caplog.text


@virtual
async def test_only_the_start_of_a_cut_off_reply_is_sent_back(app):
    model = Model(Reply("So " * 4_000, finish="length"), "No.")
    assert await finish(app, app.add("desk", LLMAgent, model).ask("Well?")) == "No."
    assert len(model.shown[1][-2].content) < 100


@pytest.mark.parametrize("shared", [None, True])
async def test_senders_share_a_history_only_on_request(me, shared):
    agent = LLMAgent(me, model := Model(), memory=MemoryWindow(shared=shared))
    await ask(agent, "Elm Street")
    await ask(agent, "Where?", sender=Identity.generate())
    await ask(agent, "Where?")
    assert ["Elm Street" in str(shown) for shown in model.shown[1:]] == [bool(shared), True]


@pytest.mark.quick
@virtual
async def test_the_model_gets_whole_inputs_in_their_spelling_and_the_caller_its_type(app):
    words = "می\u200cشود 👩\u200d💻 שלום\u200f 🏴\U000e0067\U000e0062\U000e0077\U000e006c\U000e0073\U000e007f"
    model, rows = Model('{"due": "2031-05-04"}'), [words] * 3_000
    desk = app.add("desk", LLMAgent, model).returning(Order)
    assert await finish(app, desk.ask(words, rows=rows, photo=PNG)) == Order(date(2031, 5, 4))
    shown = model.shown[0][-1]
    assert (shown.content.count(words), shown.attachments) == (3_001, (Attachment(PNG, "image/png"),))


@pytest.mark.guarantee("A prompt's text and tools")
@pytest.mark.parametrize(
    ("model", "given", "limit"),
    [
        (Model(), "x" * 9_000, r"raise max_prompt_bytes \(8192\)"),
        (Model(ContextFull("full")), "x" * 4_000, "a model with a larger context"),
        (TextModel(), PNG, "cannot be given images"),
    ],
    ids=["prompt", "context", "image"],
)
@virtual
async def test_what_the_model_cannot_see_fails_the_task(app, model, given, limit):
    with pytest.raises(TaskFailed, match=limit):
        await finish(app, app.add("desk", LLMAgent, model, max_prompt_bytes=8192).ask("Read.", given=given))


@pytest.mark.parametrize("ending", ["length", "refused", "invalid"])
@virtual
async def test_nothing_of_an_unfinished_reply_is_executed(app, pay, paid, ending):
    model = ScriptedProvider(lambda _: Reply("Paid.", calls(("pay", {})).tool_calls, finish=ending))
    with pytest.raises(TaskFailed):
        await finish(app, app.add("desk", LLMAgent, model, tools=[pay]).ask("Pay."))
    assert paid == []


async def test_the_text_of_a_refused_reply_is_not_sent_as_an_answer():
    agent = LLMAgent(Identity.generate(), ScriptedProvider(lambda _: Reply("First, take", finish="refused")))
    (answer,) = await ask(agent)
    assert answer.message.payload == {"text": "The model refused to answer."}


@virtual
async def test_a_budget_does_not_raise_the_output_limit_of_the_provider(app):
    class Brief(ScriptedProvider):
        max_output_tokens = 100

        async def _complete(self, request):
            return Reply(str(request.max_output_tokens))

        async def _stream(self, request):
            yield await self._complete(request)

    desk = app.add("desk", LLMAgent, Brief([]), max_output_tokens=None)

    @app.task(budget={"requests": 1})
    async def job() -> str:
        return await desk.ask("Hi")

    assert await finish(app, job.submit()) == "100"


@pytest.mark.parametrize("native", [pytest.param(True, marks=pytest.mark.soak), False])
@virtual
async def test_the_result_is_the_same_without_native_calls(app, pay, native):
    model = ScriptedProvider(["Hello." if native else json.dumps({"result": "Hello."})])
    assert await finish(app, app.add("desk", LLMAgent, model, tools=[pay], native_calls=native).ask("Hi")) == "Hello."


def test_a_schema_allows_a_value_without_its_optional_keys():
    class Row(TypedDict):
        note: NotRequired[str]

    assert jsonschema.Draft202012Validator(result_schema(Row)).is_valid({})


@pytest.mark.parametrize("way", ["complete", "stream", "chat", "plugin"])
async def test_each_call_that_a_task_makes_is_charged_once(app, way):
    scripted, question = ScriptedProvider(lambda _: "Yes."), [ChatMessage("user", "Well?")]
    model = retrying(scripted)

    @app.task(budget={"requests": 2}, retries=3)
    async def chatter() -> None:
        for _ in range(5):
            if way == "stream":
                assert [piece async for piece in model.stream(question)]
            elif way == "chat":
                await asyncio.to_thread(model.chat, [{"role": "user", "content": "Well?"}])
            elif way == "plugin":
                async with Reservation("any", Usage(10, 10)):
                    await model.complete(question)
            else:
                await model.complete(question)

    with pytest.raises(TaskFailed, match=r"is used up \(requests = 2\)"):
        await finish(app, chatter.submit())
    assert len(scripted.asked) == 2


@pytest.mark.soak
def test_a_worker_process_is_charged_too_and_returns_typed_values():
    async def both():
        return await in_a_process.chatter.submit(), await in_a_process.desk.ask("When?")

    assert in_a_process.app.run(both()) == (2, '"2031-05-04"')


def test_cached_tokens_cost_less_and_given_prices_override_the_list(me):
    fresh, cached = Usage(10**5, 0), Usage(10**5, 0, cached_tokens=10**5)
    assert 0 < Reservation("gpt-5.4-mini", cached).cost < Reservation("gpt-5.4-mini", fresh).cost / 2
    assert Reservation("gpt-5.4-mini", cached, prices=Budget(input_price=20, output_price=0, cached_price=10)).cost == 1
    with pytest.raises(ValueError, match="'test-1' has no known price"):
        LLMAgent(me, Model(), budget=Budget(money=1))


async def test_a_long_reply_is_streamed_in_pieces_that_can_be_stored(app):
    text = "x" * 20_000
    handle = app.add("clerk", LLMAgent, ScriptedProvider([f"{text}\ud83d"])).submit("Go on.")
    await finish(app, handle)
    pieces = [item["text"] async for _, item in handle.stream() if item["type"] == "text"]
    assert pieces == [text[:16_384], f"{text[16_384:]}?"]
