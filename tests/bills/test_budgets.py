"""A budget agrees with the ledger, and no wait for a budget stops a worker."""

import asyncio
import contextvars
import math
from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest
from openai import OpenAI

from converge.app import App, report_spending
from converge.extensions.llm import (
    BadReply,
    LLMAgent,
    OpenAIProvider,
    OverBudget,
    Reply,
    Reservation,
    RetryingProvider,
    ScriptedProvider,
    Usage,
    guarded,
)
from tests.bills.calls import Call
from tests.bills.test_every_way import check_budget, stop_after_first_text
from tests.bills.vendor import ENTRIES, MODELS, BillingVendor

HELLO = [{"role": "user", "content": "Hello."}]
REPLY = {"choices": [{"message": {"content": "Hi."}, "finish_reason": "stop"}]}


def call_guarded_client():
    http_client = guarded(httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200, json=REPLY))))
    with OpenAI(api_key="none", http_client=http_client) as client:
        return client.chat.completions.create(model="gpt-4o", messages=HELLO).choices[0].message.content


def call_provider():
    return ScriptedProvider(["Hi."]).chat(HELLO)


def call_in_thread():
    with ThreadPoolExecutor() as pool:
        return pool.submit(contextvars.copy_context().run, call_guarded_client).result()


async def beside_an_open_call(blocking_call, limit):
    """Return the result of a blocking call on the event loop, while another task has reserved all of the budget."""
    app = App("memory")
    is_reserved, may_end = asyncio.Event(), asyncio.Event()

    @app.task
    async def hold():
        async with Reservation("gpt-4o", Usage(100, 900)):
            is_reserved.set()
            await may_end.wait()

    @app.task
    async def block():
        try:
            return blocking_call()
        except OverBudget:
            return "refused"

    options = {"user": "ann", "budget": limit | {"per": "month"}}
    async with app:
        holding = hold.options(**options).submit()
        await is_reserved.wait()
        result = await block.options(**options).submit()
        may_end.set()
        await holding
    return result


@pytest.mark.quick_cases("call_guarded_client")
@pytest.mark.parametrize("blocking_call", [call_guarded_client, call_provider, call_in_thread])
async def test_a_call_that_blocks_the_event_loop_waits_for_no_room(blocking_call):
    assert await beside_an_open_call(blocking_call, {"tokens": 1000}) == "Hi."


async def test_a_call_that_cannot_wait_gets_no_request_that_another_has_reserved():
    assert await beside_an_open_call(call_provider, {"requests": 1}) == "refused"


@pytest.mark.parametrize("is_of_agent", [False, True])
async def test_a_budget_counts_the_attempts_that_a_provider_has_repeated(is_of_agent):
    replies = [BadReply("it broke off"), Reply("Hi.", usage=Usage(100, 10))]
    model = RetryingProvider(ScriptedProvider(replies))
    model._wait = lambda _seconds: asyncio.sleep(0)
    app = App("memory")
    desk = app.add("desk", LLMAgent, model)

    @app.task
    async def call(_question):
        await asyncio.to_thread(model.chat, HELLO)

    async with app:
        await (
            (desk if is_of_agent else call).options(user="ann", budget={"tokens": 10**6, "per": "month"}).submit("Hi.")
        )

    assert app.usage()[0]["requests"] == 2
    check_budget(app)


@pytest.mark.parametrize("used", [Usage(-500, 5), Usage(2**70, 5)])
async def test_an_impossible_count_neither_spends_nor_damages_a_budget(used):
    app = App("memory")

    @app.task
    async def call():
        async with Reservation("gpt-4o", Usage(10, 10)) as reservation:
            reservation.used = used

    async with app:
        for _ in range(2):
            await call.options(user="ann", budget={"tokens": 1000, "money": 1, "per": "month"}).submit()

    [row] = app.usage()
    assert (row["requests"], row["unpriced"], row["input_tokens"], row["output_tokens"]) == (2, 2, 0, 10)
    check_budget(app)


@pytest.mark.parametrize("money", [-1, 1e30, math.inf, math.nan])
async def test_impossible_money_is_entered_as_unpriced(money, caplog):
    app = App("memory")

    @app.task
    async def call():
        report_spending(7, 3, money, model="\ud83d" + "m" * 10_000)

    async with app:
        await call.submit()

    [row] = app.usage(by="model")
    assert (row["model"], row["input_tokens"], row["unpriced"], row["money"]) == ("?" + "m" * 255, 7, 1, 0)
    assert "entered as unpriced" in caplog.text


async def test_a_stopped_answer_of_openai_has_the_cached_share_of_the_last_whole_one_and_its_tier():
    app = App("memory")
    with BillingVendor() as vendor:
        account = vendor.open_account(stalls=False, has_extras=True)
        url = f"{account.root}/v1"
        model = {"use": f"openai:{MODELS['chat']}", "base_url": url, "api": "chat"}
        desk = app.add("desk", "llm", model=model, system_prompt="Rule one. " * 1_000)
        async with app:
            await desk.options(user="ann").ask("Hi.")
            object.__setattr__(account, "stalls", True)
            call = Call("chat", url, is_streamed=True, is_stopped=True)
            await stop_after_first_text(desk.options(user="bob").submit("Hi."), call)

    [row] = app.usage(user="bob")
    whole = ENTRIES["chat"]
    cached_tokens = row["input_tokens"] * whole.cached_tokens // whole.input_tokens
    stopped = type(whole)(whole.model, row["input_tokens"], row["output_tokens"], cached_tokens, tier="flex")
    assert row["money"] == pytest.approx(stopped.money, rel=0.001)


def test_the_name_of_a_model_that_is_not_utf_8_is_refused():
    with pytest.raises(ValueError, match="model must be the name of a model"):
        OpenAIProvider(model="gpt-\udcff", api_key="none")
