"""What a model has written before a stop or a failure is charged, and only once."""

import asyncio

import agents
import pydantic_ai
import pytest

from converge.app import App, TaskFailed
from converge.extensions.llm import ChatMessage, LLMAgent, Reservation, Usage
from converge.extensions.llm._budgets.reservation import Account
from converge.pydantic_ai import PydanticAIProvider
from tests.agent_contract.flaky import (
    BILLED_TOKENS,
    NAMES,
    FlakyVendor,
    Stream,
    add_agents,
    hurry_pauses,
    langchain_model,
    library_client,
    provider,
    pydantic_model,
    sdk_model,
)
from tests.agent_contract.test_vendor_failures import SERVER_ERROR, through_guarded, through_relay
from tests.cli.test_blocked_agents import blocked, hurry_heartbeats, until
from tests.mcp.conftest import eventually

STORY = "word" * 5_000
ARGUMENTS = f'{{"text": "{STORY}'
BUDGET = {"tokens": 1_000_000}
ONE_STORY = pytest.approx(5_500, abs=500)  # its 5,000 tokens, and less than 1,000 for prompts and a short answer


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    hurry_pauses(monkeypatch)
    hurry_heartbeats(monkeypatch)


async def settled_tokens(app):
    """Return the tokens that each budget was charged, once no call has a reservation."""
    store = app.tasks.store
    keys = store.list("budget:")
    await eventually(lambda: not any(store.get(key)["reserved"] for key in keys))
    return {key: store.get(key)["spent"].get("tokens", 0) for key in keys}


async def charges(app, handles):
    """Return for each agent the tokens of its user's budget, and those that operators are shown."""
    spent = await settled_tokens(app)
    view = await until(app, lambda view: len(view.spending()) == len(handles))
    shown = {row["name"]: row["input_tokens"] + row["output_tokens"] for row in view.spending()}
    charged = {}
    for name, handle in handles.items():
        [budget_id] = app.tasks.get_task(handle.id).constraints["inherited_budgets"]
        charged[name] = spent[f"budget:{budget_id}"], shown[name]
    return charged


def submit_for_users(added):
    return {
        name: agent.options(user=name, budget=BUDGET | {"per": 86_400}).submit("Hi.") for name, agent in added.items()
    }


async def stop_after_the_story(handle):
    text = ""
    async for _, item in handle.stream():
        text += item.get("text", "")
        if text == STORY:
            break
    handle.cancel()


@pytest.mark.guarantee("What a model has written")
async def test_a_stopped_answer_is_charged_to_its_user_and_its_agent():
    app = App("memory")
    with FlakyVendor(Stream("silence", text=STORY)) as vendor:
        added = add_agents(app, vendor.root)
        async with app, asyncio.timeout(60):
            handles = submit_for_users(added)
            await asyncio.gather(*map(stop_after_the_story, handles.values()))
            assert await charges(app, handles) == dict.fromkeys(NAMES, (ONE_STORY, ONE_STORY))


@pytest.mark.guarantee("What a model has written")
@pytest.mark.parametrize(
    "failure",
    [
        Stream("error", SERVER_ERROR, text=STORY),
        Stream("error", SERVER_ERROR, arguments=ARGUMENTS),
        Stream("cut", text=STORY),
        Stream("closed", text=STORY),
        Stream("closed", arguments=ARGUMENTS),
    ],
    ids=lambda failure: f"{failure.end} in {'text' if failure.text else 'a tool call'}",
)
async def test_a_failed_stream_is_charged_beside_its_retry(failure):
    app = App("memory")
    with FlakyVendor(failure) as vendor:
        added = add_agents(app, vendor.root)
        async with app, asyncio.timeout(60):
            handles = submit_for_users(added)
            await asyncio.gather(*handles.values())
            await until(app, lambda view: sum(row["requests"] for row in view.spending()) == 2 * len(NAMES))
            assert await charges(app, handles) == dict.fromkeys(NAMES, (ONE_STORY, ONE_STORY))


async def test_an_error_before_the_model_writes_is_free():
    app = App("memory")
    with FlakyVendor(Stream("error", SERVER_ERROR)) as vendor:
        added = add_agents(app, vendor.root)
        async with app, asyncio.timeout(60):
            handles = submit_for_users(added)
            await asyncio.gather(*handles.values())
            assert await charges(app, handles) == dict.fromkeys(NAMES, (BILLED_TOKENS, BILLED_TOKENS))


async def test_stopped_answers_use_up_the_budget_of_an_agent():
    app = App("memory")
    with FlakyVendor(Stream("silence", text=STORY)) as vendor:
        model = provider("chat", library_client("chat", f"{vendor.root}/a"))
        desk = app.add("desk", LLMAgent, model, budget={"tokens": 5_000})
        async with app, asyncio.timeout(60):
            await stop_after_the_story(desk.submit("Hi."))
            desk.submit("Hi.")
            view = await until(app, blocked)
            assert "its budget (tokens = 5,000) is used up" in blocked(view)[0].text(view.now)
    assert vendor.requests["a"] == 1


async def test_a_stop_does_not_drop_a_charge_that_waits_for_its_thread():
    records = {}
    is_queued = asyncio.Event()
    is_thread_free = asyncio.Event()

    def update(budget_id, change):
        records[budget_id] = change(records.get(budget_id))

    async def run_in_turn(function, *arguments):
        if records:  # the call is reserved, so this is its charge
            is_queued.set()
            await is_thread_free.wait()
        return function(*arguments)

    async def call_model():
        reservation = Reservation("m", Usage(1, 100_000))
        reservation._account = Account({"ann": BUDGET}, update, run=run_in_turn)
        async with reservation:
            reservation.used = Usage(1, 5_000)

    calling = asyncio.create_task(call_model())
    await is_queued.wait()
    calling.cancel()
    is_thread_free.set()
    await eventually(lambda: not records["ann"]["reserved"])
    assert records["ann"]["spent"]["tokens"] == 5_001


async def test_a_model_of_pydantic_ai_behind_an_llm_agent_is_charged_for_half_a_tool_call():
    app = App("memory")
    with FlakyVendor(Stream("error", SERVER_ERROR, arguments=ARGUMENTS)) as vendor:
        model = PydanticAIProvider(pydantic_model("chat", library_client("chat", f"{vendor.root}/a")))
        desk = app.add("desk", LLMAgent, model)
        async with app:
            await desk.options(budget=BUDGET).ask("Hi.")
            assert [*(await settled_tokens(app)).values()] == [ONE_STORY]


async def with_provider(url):
    await provider("chat", library_client("chat", url)).complete([ChatMessage("user", "Hi.")])


async def with_pydantic_ai(url):
    async with pydantic_ai.Agent(pydantic_model("chat", library_client("chat", url))).run_stream("Hi.") as run:
        await run.get_output()


async def with_sdk(url):
    run = agents.Runner.run_streamed(agents.Agent("desk", model=sdk_model("chat", library_client("chat", url))), "Hi.")
    async for _ in run.stream_events():
        pass


async def with_langchain(url):
    async for _ in langchain_model("chat", library_client("chat", url)).astream("Hi."):
        pass


@pytest.mark.soak_except(
    "text-with_provider",
    "text-with_sdk",
    "text-with_langchain",
    "text-through_relay",
    "a tool call-with_pydantic_ai",
    "a tool call-through_guarded",
)
@pytest.mark.parametrize(
    "ask", [with_provider, with_pydantic_ai, with_sdk, with_langchain, through_guarded, through_relay]
)
@pytest.mark.parametrize("written", [{"text": STORY}, {"arguments": ARGUMENTS}], ids=["text", "a tool call"])
async def test_a_task_that_calls_a_model_itself_is_charged_for_a_failed_stream(ask, written):
    app = App("memory")

    @app.task(budget=BUDGET)
    async def write() -> None:
        await ask(f"{vendor.root}/a")

    with FlakyVendor(Stream("error", SERVER_ERROR, **written)) as vendor:
        async with app:
            with pytest.raises(TaskFailed):
                await write.submit()
            assert [*(await settled_tokens(app)).values()] == [ONE_STORY]
    assert vendor.requests["a"] == 1
