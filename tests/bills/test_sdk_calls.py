"""A task's own calls of OpenAI's and Anthropic's SDKs keep to its budget, and otherwise run as they do alone."""

import asyncio
import gc
import gzip
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar

import httpx2
import openai
import pytest
from anthropic import Anthropic
from openai import AsyncOpenAI, OpenAI

from converge.app import App, TaskFailed, report_spending
from converge.extensions.llm import (
    ChatMessage,
    Guard,
    LLMAgent,
    OverBudget,
    Reply,
    Reservation,
    ScriptedProvider,
    Usage,
    guarded,
)
from converge.extensions.llm.adapters import OfferedTools
from tests.bills.vendor import ANSWER, ENTRIES, MODELS, BillingVendor

HELLO = [{"role": "user", "content": "Hello."}]
CHAT = {"model": MODELS["chat"], "messages": HELLO}
EMBEDDING = {"model": MODELS["embeddings"], "input": "tea"}
REPLY = {
    "choices": [{"message": {"content": "Hi."}, "finish_reason": "stop"}],
    "usage": {"prompt_tokens": 100, "completion_tokens": 5},
}


@pytest.fixture(scope="module")
def vendor():
    with BillingVendor() as vendor:
        yield vendor


@pytest.fixture
def account(vendor):
    return vendor.open_account(stalls=False, has_extras=True)


@pytest.fixture
async def client(account):
    async with AsyncOpenAI(base_url=f"{account.root}/v1", api_key="none") as client:
        yield client


def mocked(answer, *, is_guarded=False):
    http_client = httpx2.AsyncClient(transport=httpx2.MockTransport(answer))
    return AsyncOpenAI(api_key="none", http_client=guarded(http_client) if is_guarded else http_client, max_retries=0)


def events(*chunks):
    return "".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks).encode() + b"data: [DONE]\n\n"


async def run(work, *, times=1, **budget):
    """Run `work` as Ann's task, and return its results or reasons, and her bill by model."""
    app = App("memory")

    @app.task
    async def task():
        return await work()

    results = []
    async with app, asyncio.timeout(30):
        for _ in range(times):
            options = {"budget": budget | {"per": "month"}} if budget else {}
            try:
                results.append(await task.options(user="ann", **options).submit())
            except TaskFailed as failed:
                results.append(failed.reason)
    return results, {row["model"]: row for row in app.usage(user="ann", by="model")}


@pytest.mark.quick
@pytest.mark.guarantee("A task's budget covers all")
async def test_a_limit_on_requests_is_exact_also_for_parallel_calls(client, account):
    async def work():
        calls = [client.chat.completions.create(**CHAT) for _ in range(5)]
        replies = await asyncio.gather(*calls, return_exceptions=True)
        return sum(isinstance(reply, OverBudget) for reply in replies)

    [refused], bill = await run(work, requests=2)

    assert (refused, len(account.log), bill[MODELS["chat"]]["requests"]) == (3, 2, 2)


@pytest.mark.parametrize("limit", [{"tokens": 5000}, {"money": 0.0001}])
async def test_embeddings_spend_tokens_and_money(client, account, limit):
    async def work():
        await client.embeddings.create(**EMBEDDING)
        return "embedded"

    (first, second), _ = await run(work, times=2, **limit)

    assert first == "embedded"
    assert "reached your limit" in second
    assert len(account.log) == 1


async def test_embeddings_spend_no_requests(client, account):
    async def work():
        await client.embeddings.create(**EMBEDDING)
        await client.chat.completions.create(**CHAT)
        await client.embeddings.create(**EMBEDDING)
        return "done"

    assert (await run(work, requests=1))[0] == ["done"]


async def test_a_request_that_is_turned_away_is_given_back():
    statuses = [429, 400, 200]
    client = mocked(lambda _: httpx2.Response(statuses.pop(0), json=REPLY))

    async def work():
        for error in (openai.RateLimitError, openai.BadRequestError):
            with pytest.raises(error):
                await client.chat.completions.create(**CHAT)
        return (await client.chat.completions.create(**CHAT)).choices[0].message.content

    results, bill = await run(work, requests=1)

    assert results == ["Hi."]
    assert bill[MODELS["chat"]]["requests"] == 1


async def test_a_call_that_times_out_is_billed_for_its_prompt():
    async def work():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(mocked(lambda _: asyncio.Future()).chat.completions.create(**CHAT), 0.2)

    _, bill = await run(work)

    assert bill[MODELS["chat"]]["input_tokens"] > 0
    assert bill[MODELS["chat"]]["output_tokens"] == 0


async def test_an_unknown_model_is_unpriced_and_not_refused(client):
    async def work():
        await mocked(lambda _: httpx2.Response(200, json=REPLY)).chat.completions.create(model="ours", messages=HELLO)

    results, bill = await run(work, money=1)

    assert results == [None]
    assert (bill["ours"]["unpriced"], bill["ours"]["input_tokens"]) == (1, 100)


class TestStreams:
    async def test_the_caller_gets_no_chunk_that_it_has_not_asked_for(self, client):
        async def work():
            stream = await client.chat.completions.create(**CHAT, stream=True)
            return "".join([chunk.choices[0].delta.content or "" async for chunk in stream])

        results, bill = await run(work)

        assert results == [ANSWER]
        assert bill[MODELS["chat"]]["money"] == pytest.approx(ENTRIES["chat"].money)

    async def test_a_caller_that_leaves_at_the_finish_reason_is_billed_exactly(self, account):
        def read():
            with OpenAI(base_url=f"{account.root}/v1", api_key="none") as client:
                for chunk in client.chat.completions.create(**CHAT, stream=True):
                    if chunk.choices[0].finish_reason:
                        break

        _, bill = await run(lambda: asyncio.to_thread(read))

        assert bill[MODELS["chat"]]["money"] == pytest.approx(ENTRIES["chat"].money)

    async def test_a_server_that_rejects_the_question_for_usage_is_asked_as_the_program_wrote(self):
        chunk = {"choices": [{"delta": {"content": "Hello there."}, "finish_reason": "stop"}]}

        def answer(request):
            if "stream_options" in json.loads(request.content):
                return httpx2.Response(422, json={"detail": "extra fields are not permitted"})
            return httpx2.Response(200, content=events(chunk), headers={"content-type": "text/event-stream"})

        async def work():
            stream = await mocked(answer).chat.completions.create(**CHAT, stream=True)
            return [chunk.choices[0].delta.content async for chunk in stream]

        results, bill = await run(work, requests=1)

        assert results == [["Hello there."]]
        assert (bill[MODELS["chat"]]["requests"], bill[MODELS["chat"]]["output_tokens"]) == (1, 3)

    async def test_a_compressed_stream_in_small_pieces_is_read(self):
        text = {"choices": [{"delta": {"content": "Hi."}, "finish_reason": "stop"}]}
        body = gzip.compress(events(text, {"choices": [], "usage": REPLY["usage"]}))

        async def pieces():
            for start in range(0, len(body), 7):
                yield body[start : start + 7]

        async def work():
            headers = {"content-type": "text/event-stream", "content-encoding": "gzip"}
            client = mocked(lambda _: httpx2.Response(200, content=pieces(), headers=headers))
            stream = await client.chat.completions.create(**CHAT, stream=True)
            return [chunk.choices[0].delta.content async for chunk in stream]

        results, bill = await run(work)

        assert results == [["Hi."]]
        assert bill[MODELS["chat"]]["input_tokens"] == 100

    async def test_an_error_in_a_stream_is_raised_by_the_sdk(self):
        body = events({"choices": [{"delta": {"content": "Hel"}}]}, {"error": {"message": "too hot"}})
        client = mocked(lambda _: httpx2.Response(200, content=body, headers={"content-type": "text/event-stream"}))

        async def work():
            with pytest.raises(openai.APIError, match="too hot"):
                async for _ in await client.chat.completions.create(**CHAT, stream=True):
                    pass

        results, bill = await run(work)

        assert results == [None]
        assert bill[MODELS["chat"]]["output_tokens"] == 1

    async def test_a_dropped_stream_is_billed_when_it_is_collected(self, vendor):
        account = vendor.open_account(stalls=True, has_extras=False)

        def read():
            with Anthropic(base_url=account.root, api_key="none") as client:
                next(client.messages.create(model=MODELS["messages"], messages=HELLO, max_tokens=9, stream=True))
                gc.collect()
            for thread in threading.enumerate():
                if thread.name == "converge-llm-charge":
                    thread.join()

        _, bill = await run(lambda: asyncio.to_thread(read), tokens=10**6)

        assert bill[MODELS["messages"]]["input_tokens"] == ENTRIES["messages"].input_tokens


IMAGE_USAGE = {"input_tokens": 10, "output_tokens": 1000, "input_tokens_details": {"text_tokens": 10}}
SPEECH = {"voice": "alloy", "input": "a" * 1000}


@pytest.mark.parametrize("is_guarded", [False, True])
@pytest.mark.parametrize(
    ("model", "call", "body", "money"),
    [
        ("gpt-image-1", lambda sdk: sdk.images.generate, {"usage": IMAGE_USAGE}, 0.04005),
        ("dall-e-3", lambda sdk: sdk.images.generate, {"data": []}, None),
        ("whisper-1", lambda sdk: sdk.audio.transcriptions.create, {"usage": {"seconds": 60}}, 0.006),
        ("whisper-1", lambda sdk: sdk.audio.transcriptions.create, {"text": "Hi."}, None),
        ("tts-1", lambda sdk: sdk.audio.speech.create, None, 0.015),
        ("gpt-4o-mini-tts", lambda sdk: sdk.audio.speech.create, None, None),
        ("gpt-5.4-mini", lambda sdk: sdk.responses.compact, {"usage": {"input_tokens": 10**6}}, 0.75),
    ],
)
async def test_other_paid_calls_are_billed_at_their_price_or_as_unpriced(model, call, body, money, is_guarded, caplog):
    def answer(_request):
        audio = httpx2.Response(200, content=b"\xff\xfb", headers={"content-type": "audio/mpeg"})
        return audio if body is None else httpx2.Response(200, json=body)

    async def work():
        create = call(mocked(answer, is_guarded=is_guarded))
        given = {"whisper": {"file": b"RIFF"}, "tts": SPEECH, "5.4": {"input": "Hi."}}
        await create(model=model, **next((value for part, value in given.items() if part in model), {"prompt": "Tea."}))

    results, bill = await run(work, requests=5)

    assert results == [None]
    assert (bill[model]["requests"], bill[model]["unpriced"]) == (1, int(money is None))
    assert bill[model]["money"] == pytest.approx(money or 0)
    assert "does not cover" not in caplog.text


async def test_free_calls_are_on_no_bill():
    client = mocked(lambda _: httpx2.Response(200, json={"data": [], "input_tokens": 5}))

    async def work():
        await client.moderations.create(model="omni-moderation-latest", input="Hi.")
        await client.responses.input_tokens.count(model=MODELS["responses"], input="Hi.")
        await client.models.list()

    assert await run(work, requests=1) == ([None], {})


class TestNothingCountsTwice:
    async def test_a_report_of_a_billed_model_is_dropped_with_a_warning(self, caplog):
        reply = REPLY | {"model": "gpt-4o-2024-08-06"}

        async def work():
            await mocked(lambda _: httpx2.Response(200, json=reply)).chat.completions.create(
                model="gpt-4o", messages=HELLO
            )
            for model in ("gpt-4o", "gpt-4o-2024-08-06", "speech"):
                report_spending(100, 5, 0.5, model=model)

        _, bill = await run(work)

        assert {model: row["requests"] for model, row in bill.items()} == {"gpt-4o": 1, "speech": 1}
        assert "report_spending for gpt-4o-2024-08-06 is dropped" in caplog.text

    async def test_a_reservation_for_a_billed_model_still_counts(self, client):
        async def work():
            await client.chat.completions.create(**CHAT)
            async with Reservation(MODELS["chat"], Usage(7, 7)):
                await client.chat.completions.create(**CHAT)

        _, bill = await run(work)

        assert bill[MODELS["chat"]]["input_tokens"] == ENTRIES["chat"].input_tokens + 7

    async def test_each_request_inside_an_adapters_attempt_counts_once(self, client, account):
        async def work():
            async with Guard().call(MODELS["chat"], [ChatMessage("user", "Hi.")], offered=OfferedTools()) as call:
                await client.embeddings.create(**EMBEDDING)
                await client.chat.completions.create(**CHAT)
                await client.chat.completions.create(**CHAT)
                call.finish(Reply("Hi.", usage=Usage(1, 1), finish="stop"))
            return "done"

        tokens = ENTRIES["embeddings"].input_tokens + 2 * 3200
        (first, second), bill = await run(work, times=2, tokens=tokens)

        assert first == "done"
        assert "reached your limit" in second
        assert sum(row["requests"] for row in bill.values()) == 3
        assert sum(row["money"] for row in bill.values()) == pytest.approx(sum(entry.money for entry in account.log))

    async def test_a_provider_of_your_own_counts_what_it_reports(self, client):
        async def think(_messages):
            await client.chat.completions.create(**CHAT)
            return Reply("Hi.", usage=Usage(7, 7))

        app = App("memory")
        desk = app.add("desk", LLMAgent, ScriptedProvider(think))
        async with app:
            await desk.ask("Hi.")

        assert [row["input_tokens"] for row in app.usage()] == [7]


@pytest.mark.parametrize(
    ("offered", "unpriced"),
    [
        (OfferedTools(), 0),
        (OfferedTools(hosted=["google_search"]), 1),
        (OfferedTools(settings=[{"service_tier": "priority"}]), 1),
    ],
)
async def test_a_call_whose_fees_a_framework_hides_is_unpriced_but_costs_its_tokens(offered, unpriced):
    async def work():
        async with Guard().call("gpt-4o", [ChatMessage("user", "Hi.")], offered=offered) as call:
            call.finish(Reply("Hi.", usage=Usage(10**6, 0), finish="stop"))

    _, bill = await run(work)

    assert (bill["gpt-4o"]["unpriced"], bill["gpt-4o"]["money"]) == (unpriced, 2.5)


PROGRAM = """
import sys
from converge.app import App

app = App("memory")

@app.task(budget={"requests": 1})
async def add():
    return 2

@app.task
async def late(url):
    from openai import AsyncOpenAI

    async with AsyncOpenAI(base_url=url, api_key="none") as client:
        await client.embeddings.create(model="text-embedding-3-small", input="tea")

@app.task
def in_process(url):
    from openai import OpenAI

    OpenAI(base_url=url, api_key="none").embeddings.create(model="text-embedding-3-small", input="tea")

async def main():
    await add.submit()
    print(sorted({"openai", "anthropic"} & sys.modules.keys()))
    await in_process.submit(sys.argv[1])
    await late.submit(sys.argv[1])

if __name__ == "__main__":
    app.run(main())
    print(app.usage()[0]["requests"])
"""


@pytest.mark.real_starts
def test_a_worker_loads_no_sdk_and_hooks_one_that_a_task_imports(account, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "program.py", f"{account.root}/v1"]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)

    assert done.stdout.split() == ["[]", "2"], done.stderr


ASKED_FUNCTION = """
import sys
from openai import AsyncOpenAI
from converge.app import App

app = App("memory")

@app.agent
async def indexer(text: str) -> None:
    async with AsyncOpenAI(base_url=sys.argv[1], api_key="none") as client:
        await client.embeddings.create(model="text-embedding-3-small", input=text)

app.run(indexer.ask("tea"))
print(*[row["agent"] for row in app.usage(by="agent")])
"""


@pytest.mark.real_starts
def test_a_program_without_tasks_bills_its_agents(account):
    command = [sys.executable, "-c", ASKED_FUNCTION, f"{account.root}/v1"]

    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert done.stdout.split() == ["indexer"], done.stderr


async def test_the_threads_of_a_pool_bill_the_task_that_has_given_them_the_work(account):
    app = App("memory")
    own_variable = ContextVar("own_variable", default="unset")

    with ThreadPoolExecutor(1) as pool, OpenAI(base_url=f"{account.root}/v1", api_key="none") as client:

        def embed():
            client.embeddings.create(**EMBEDDING)
            return own_variable.get()

        @app.task
        async def index():
            own_variable.set("set")
            return await asyncio.get_running_loop().run_in_executor(pool, embed)

        plan = {"tokens": ENTRIES["embeddings"].input_tokens, "per": "month"}
        async with app:
            assert [await index.options(user=user, budget=plan).submit() for user in ("ann", "bob")] == ["unset"] * 2
            with pytest.raises(TaskFailed, match="reached your limit"):
                await index.options(user="ann", budget=plan).submit()
            await asyncio.wrap_future(pool.submit(embed))

    assert {row["user"]: row["requests"] for row in app.usage(by="user")} == {"ann": 1, "bob": 1}


PLAIN_TASKS = """
import sys
from concurrent.futures import ThreadPoolExecutor
from anthropic import Anthropic
from openai import OpenAI
from converge.app import App

app = App("memory")
PLAN = {"tokens": 10**6, "per": "month"}

@app.task
def index(url):
    client = OpenAI(base_url=url + "/v1", api_key="none")
    with ThreadPoolExecutor(3) as pool:
        [*pool.map(lambda page: client.embeddings.create(model="text-embedding-3-small", input=page), "abc")]

@app.task
def answer(url):
    question = {"model": "claude-sonnet-5-5", "messages": [{"role": "user", "content": "Hi."}], "max_tokens": 9}
    try:
        with Anthropic(base_url=url, api_key="none").messages.stream(**question) as stream:
            for text in stream.text_stream:
                open("begun", "w").close()
    finally:
        open("cleaned up", "w").close()

async def main():
    import asyncio, os

    await index.options(user="ann", budget=PLAN).submit(sys.argv[1])
    handle = answer.options(user="bob", budget=PLAN).submit(sys.argv[1])
    while not os.path.exists("begun"):
        await asyncio.sleep(0.01)
    handle.cancel()
    while not os.path.exists("cleaned up"):
        await asyncio.sleep(0.01)

if __name__ == "__main__":
    app.run(main())
    store = app.tasks.store
    print(*[row["input_tokens"] for row in app.usage(by="user")])
    print(*sorted(int(store.get(key)["spent"]["tokens"]) // 10 for key in store.list("budget:")))
"""


@pytest.mark.real_starts
def test_a_plain_task_is_billed_for_its_threads_and_for_the_answer_that_a_cancel_stops(vendor, tmp_path):
    (tmp_path / "program.py").write_text(PLAIN_TASKS)
    command = [sys.executable, "program.py", vendor.open_account(stalls=True, has_extras=False).root]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)

    assert done.stdout.splitlines() == ["15000 9020", "902 1500"], done.stderr
