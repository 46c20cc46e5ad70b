"""The next attempt of a task gets the replies and the results of marked tools that an earlier one has paid for."""

import asyncio
import logging
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime
from types import SimpleNamespace

import httpx2
import openai
import pytest
from pydantic import BaseModel

from converge.app import App, GiveUp, Memo, Retry, TaskFailed, current_call
from converge.core.plain import pack
from converge.extensions.llm import once, relay
from converge.extensions.llm._guard.http import _warn_of_thread
from converge.extensions.storage.memory import MemoryStore
from converge.testing.llm import Answer, Failure
from tests.llm.providers.loopback import Cut, LoopbackVendor, Raw
from tests.llm.relay import in_a_process
from tests.llm.relay.shop import CONTEXT, ITEMS, KEY, Model, in_a_task, run_agent, sdk

HELLO = [{"role": "user", "content": "Hello"}]


@pytest.fixture
def ordered():
    return []


@pytest.fixture
def order(ordered):
    def order(item):
        ordered.append(item)
        return f"order {len(ordered)}"  # so that a repeat would change the next request

    return order


def is_first_attempt():
    return current_call().epoch == 1


@pytest.mark.quick_cases("True-openai")
@pytest.mark.guarantee("With the relay, a crash")
@pytest.mark.parametrize("vendor", ["openai", "anthropic"])
@pytest.mark.parametrize("stream", [False, True])
async def test_any_series_of_interruptions_repeats_only_the_call_in_flight(vendor, stream, order, ordered, caplog):
    failing = sorted(random.Random(f"{vendor} {stream}").choices(range(len(ITEMS) + 1), k=3))
    expected = sorted([*range(len(ITEMS) + 1), *failing])

    def before(turn):
        if turn not in failing:
            return None
        failing.remove(turn)
        return Cut(Answer("It breaks off."), 2) if stream else Raw(b"{}", status=500)

    async def body():
        async with relay(model.url) as url:
            prompt = f"It is {datetime.now(UTC)}."
            return run_agent(url, once(order), vendor=vendor, stream=stream, prompt=prompt)  # blocks the event loop

    with Model(vendor) as model:
        model.before = before
        assert await in_a_task(body, retries=3) == "Done."
    assert (model.turns, ordered) == (expected, ITEMS)
    assert "has changed" not in caplog.text
    assert "once()" not in caplog.text


def test_a_plain_function_resumes_after_its_process_is_killed(tmp_path):
    with Model() as model:
        assert in_a_process.app.run(in_a_process.shop.submit(model.url, str(tmp_path))) == "Done."
    assert model.turns == [0, 1, 2, 3]
    assert sorted(file.name.split("-")[0] for file in tmp_path.iterdir()) == sorted(ITEMS)


@pytest.mark.parametrize(
    ("path", "reply"),
    [
        (
            "/responses",
            b'{"status": "completed", "output": [{"type": "function_call", "name": "order", "call_id": "1"}]}',
        ),
        (
            "/models/gemini-2.5-flash:streamGenerateContent?alt=sse&key=" + KEY,
            b'data: {"candidates": [{"finishReason": "STOP", "content": {"parts": [{"functionCall": {"name": "order"}}]}}]}\n\n',  # noqa: E501
        ),
    ],
)
async def test_the_other_apis_are_replayed_and_a_tool_that_is_not_marked_is_named(path, reply, caplog):
    kind, got = "text/event-stream" if reply.startswith(b"data:") else "application/json", []

    async def body():
        async with relay(vendor.url) as url, httpx2.AsyncClient(verify=CONTEXT) as http:
            response = await http.post(url + path, json={"model": "m"})
            got.append((response.headers["content-type"], response.content, "once()" in caplog.text))
        if is_first_attempt():
            raise Retry

    with LoopbackVendor("openai") as vendor:
        vendor.will(Raw(reply, kind))
        await in_a_task(body)
    assert got == [(kind, reply, False)] * 2
    assert [seen.path for seen in vendor.seen] == ["/openai/v1" + path]
    assert "the tool order may have run again" in caplog.text


async def test_a_changed_request_is_paid_and_the_first_is_logged(order, caplog):
    async def body():
        async with relay(model.url) as url:
            run_agent(url, order)
            if is_first_attempt():
                raise Retry

    with Model() as model:
        await in_a_task(body)
    assert model.turns == [0, 1, 2, 3, 1, 2, 3]
    (miss,) = [record for record in caplog.records if "pays for the next request" in record.message]
    assert miss.levelno == logging.WARNING
    assert "reused 1 of 4 stored replies" in miss.message


async def test_a_block_that_raises_drops_its_last_reply(order, ordered):
    answers = ["no", "still no", "42"]

    async def body():
        async with relay(model.url) as url:
            return int(run_agent(url, once(order)))

    with Model() as model:
        model.before = lambda turn: Answer(answers.pop(0)) if turn == 3 else None
        assert await in_a_task(body, retries=2) == 42
    assert (model.turns, ordered) == ([0, 1, 2, 3, 3, 3], ITEMS)


async def test_equal_requests_keep_their_order_across_blocks_and_a_repeat_takes_the_place_of_a_failure():
    async def body():
        texts = []
        for _ in range(2):
            async with relay(vendor.url) as url, sdk(url, openai.AsyncOpenAI, max_retries=1) as client:
                reply = await client.chat.completions.create(model="m", messages=HELLO)
                texts.append(reply.choices[0].message.content)
        if is_first_attempt():
            raise Retry
        return texts

    with LoopbackVendor("openai") as vendor:
        vendor.will(Raw(b"{}", status=500, headers={"retry-after-ms": "1"}), Answer("a"), Answer("b"))
        assert await in_a_task(body) == ["a", "b"]
    assert len(vendor.seen) == 3


@pytest.mark.parametrize("way", ["forget", "forget_work", "retention"])
async def test_records_hold_no_credential_serve_a_retry_and_go_with_their_task(way, order, ordered):
    app = App(store := MemoryStore())

    @app.task(retries=0)
    async def buy() -> str:
        async with relay(model.url) as url:
            return run_agent(url, once(order))

    with Model() as model:
        model.before = lambda _: Failure("no_key") if model.turns == [0, 1, 2] else None
        async with app.workers():
            with pytest.raises(TaskFailed, match="401"):
                await (first := buy.submit())
            copy = app.tasks.requeue(first.id)
            assert await buy.handle(copy) == "Done."
    assert (model.turns, ordered) == ([0, 1, 2, 2, 3], ITEMS)
    memos = pack([store.get(key) for key in store.list("memo:")])
    assert b"Done." in memos
    assert KEY.encode() not in memos
    if way == "forget":
        app.tasks.forget(first.id)
        assert store.list("memo:"), "the copy has them too"
        app.tasks.forget(copy)
    elif way == "forget_work":
        app.tasks.forget_work([first.id])
    else:
        app.tasks.forget_ended(-1)
    assert store.list("memo:") == []


async def test_a_subtask_of_a_retried_task_and_a_step_of_a_workflow_resume(order, ordered):
    app = App("memory")

    @app.step(retries=1, backoff=0)
    def buy() -> str:
        with relay(model.url) as url:
            return run_agent(url, once(order))

    @app.workflow
    async def child() -> str:
        return await buy()

    @app.workflow
    async def misplaced() -> None:
        async with relay(model.url):
            pass

    @app.task(retries=0)
    async def plain_child() -> str:
        async with relay(model.url) as url:
            return run_agent(url, once(order))

    @app.task(retries=1, backoff=0)
    async def parent() -> str:
        return await plain_child.submit()

    with Model() as model:
        model.before = lambda _: Raw(b"{}", status=500) if model.turns == [0, 1, 2] else None
        async with app.workers():
            for function in (child, parent):
                assert await function.submit() == "Done."
                assert (model.turns, ordered) == ([0, 1, 2, 2, 3], ITEMS)
                del model.turns[:], ordered[:]
            with pytest.raises(TaskFailed, match=r"move it into an @app\.step"):
                await misplaced.submit()


async def twice(body):
    """Return the results of `body` in two attempts of one task."""
    results = []

    async def attempt():
        results.append(await body())
        if is_first_attempt():
            raise Retry

    await in_a_task(attempt)
    return results


async def test_parallel_runs_with_a_key_keep_their_own_results(order):
    async def body():
        return {run: once(order, key=run)("tea") for run in ("ab" if is_first_attempt() else "ba")}

    assert await twice(body) == [{"a": "order 1", "b": "order 2"}] * 2


class Basket(BaseModel):
    items: set[str]
    due: date


@dataclass
class Receipt:
    number: int


async def test_a_call_is_known_by_what_the_model_has_chosen_and_its_result_keeps_its_type():
    calls = []

    @once
    async def pay(basket, context):
        calls.append(basket)
        return Receipt(len(calls))

    async def body():
        baskets = [Basket(items={"tea"}, due=date(2030, 1, day)) for day in (1, 2)]
        if is_first_attempt():
            return [await pay(basket, object()) for basket in baskets]
        return [await pay(context=object(), basket=basket) for basket in baskets[::-1]][::-1]

    assert await twice(body) == [[Receipt(1), Receipt(2)]] * 2


@pytest.mark.parametrize("attribute", ["state", "session_state"])
async def test_what_a_tool_has_written_into_the_state_of_its_context_is_restored(attribute, order, ordered):
    @once
    def book(flight, context):
        state = getattr(context, attribute)
        state["booking"] = order(flight)
        state["cart"].append(state.pop("draft"))

    async def body():
        state = {"cart": [], "draft": "SK1", "attempt": current_call().epoch}
        book("SK1", SimpleNamespace(**{attribute: state}))
        return state

    assert await twice(body) == [{"cart": ["SK1"], "booking": "order 1", "attempt": number} for number in (1, 2)]
    assert ordered == ["SK1"]


async def test_a_failed_call_is_repeated_under_its_key_and_not_after_it_has_succeeded():
    keys = []

    @once
    def pay():
        keys.append(current_call().once_key)
        if len(keys) == 1:
            raise ConnectionError

    async def body():
        with suppress(ConnectionError):
            return pay()
        return pay()

    await twice(body)
    assert keys == [keys[0]] * 2


async def test_a_result_that_cannot_be_stored_is_kept_as_text(caplog):
    lock = threading.Lock()

    async def body():
        return once(lambda: lock)()

    assert await twice(body) == [lock, str(lock)]
    assert "as text" in caplog.text


async def test_a_thread_of_the_framework_finds_the_task_of_the_block_or_is_reported(order, ordered, caplog):
    _warn_of_thread.cache_clear()
    marked_outside = once(order)

    async def body():
        async with relay("http://127.0.0.1:1"):
            for tool, item in [(once(order), "tea"), (marked_outside, "toast")]:
                thread = threading.Thread(target=tool, args=[item])
                thread.start()
                thread.join()

    await twice(body)
    assert ordered == ["tea", "toast", "toast"]
    assert "the tool order is marked outside the block" in caplog.text


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_shared_pool_finds_the_task_of_a_tool_that_is_marked_outside_the_block(is_async, order, ordered):
    async def order_later(item):
        return order(item)

    marked = once(order_later if is_async else order)

    def call(item):
        return asyncio.run(marked(item)) if is_async else marked(item)

    async def body():
        async with relay("http://127.0.0.1:1"):
            return threads.submit(call, "tea").result()

    with ThreadPoolExecutor(1) as threads:
        assert await twice(body) == ["order 1"] * 2
        assert await twice(body) == ["order 2"] * 2
        assert threads.submit(call, "tea").result() == "order 3"
    assert ordered == ["tea"] * 3


def test_outside_a_task_nothing_changes(order):
    with relay("https://example.com/v1") as url:
        assert url == "https://example.com/v1"
        assert [once(order)("tea") for _ in range(2)] == ["order 1", "order 2"]


async def test_a_memo_of_a_failed_task_is_not_seen_by_a_fresh_retry():
    app, seen = App("memory"), []

    @app.task
    async def work() -> None:
        memo = Memo("note")
        seen.append(memo.get())
        memo.put((1, 2))
        raise GiveUp

    async with app.workers():
        task_id = (await work.submit().stored()).id
        for fresh in (False, True, True):
            with pytest.raises(TaskFailed):
                await work.handle(task_id)
            task_id = app.tasks.requeue(task_id, fresh=fresh) if len(seen) < 3 else None
    assert seen == [None, (1, 2), None]
