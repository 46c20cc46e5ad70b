"""`converge_sandbox.replace_model`."""

import os
import subprocess
import sys

import httpx
import pytest

from converge.app import App, TaskFailed, Worker, agent_by_name, tool
from converge.chat import ChatUser, chat_api
from converge.extensions.llm import LLMAgent, OpenAIProvider, Reply, ScriptedProvider, ToolCall, Usage

MODEL = "openai:gpt-5.4-mini"


@pytest.fixture(autouse=True)
def _no_keys_and_no_libraries(monkeypatch):
    for vendor in ("openai", "anthropic"):
        monkeypatch.delenv(f"{vendor.upper()}_API_KEY", raising=False)
        monkeypatch.setitem(sys.modules, vendor, None)


class Sorter(LLMAgent):
    def __init__(self, identity):
        super().__init__(identity, OpenAIProvider(model="gpt-5.4-mini"))


class Crier(Worker):
    async def work(self, task):
        return task.objective.upper()


@tool
async def price(item: str) -> int:
    """Return the price of an item."""
    return 4


@pytest.mark.quick
@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        (["llm"], {"model": MODEL, "count": 2}),
        ([LLMAgent, MODEL], {"long_tasks": True}),
        ([Sorter], {}),
        ([lambda identity: LLMAgent(identity, MODEL)], {}),
        (["llm"], {"model": {"use": "fallback", "providers": [MODEL, "anthropic:claude-sonnet-5-5"]}}),
        (["llm"], {"model": {"use": MODEL, "api_key": {"env": "NO_SUCH_KEY"}}, "budget": {"money": 1.0}}),
    ],
    ids=["plugin", "class", "subclass", "factory", "fallback", "secret"],
)
def test_a_replaced_model_needs_no_key_and_no_library(converge_sandbox, arguments, options):
    app = App()
    sorter = app.add("sorter", *arguments, **options)
    model = converge_sandbox.replace_model(sorter, ["spam"])
    assert app.run(sorter.submit("You won!")) == "spam"
    assert "You won!" in model.asked[0].messages[-1].content


@pytest.mark.parametrize(
    "in_hand",
    [
        lambda app: "sorter",
        lambda app: app.agents["sorter"].options(user="ann"),
        lambda app: app.agents["sorter"].returning(int),
        lambda app: agent_by_name("sorter", app),
    ],
    ids=["name", "options", "returning", "agent_by_name"],
)
def test_the_agent_is_named_by_whatever_the_test_has_in_hand(converge_sandbox, in_hand):
    app = App()
    sorter = app.add("sorter", "llm", model=MODEL)
    converge_sandbox.replace_model(in_hand(app), lambda _messages: "spam")
    assert app.run(sorter.submit("You won!")) == "spam"


def test_an_agent_that_the_test_does_not_replace_fails_only_its_own_tasks(converge_sandbox):
    app, other_app = App(), App()
    sorter = app.add("sorter", "llm", model=MODEL)
    writer = app.add("writer", LLMAgent, "anthropic:claude-sonnet-5-5")
    app.add("reader", "llm", model={"use": MODEL, "api_key": {"env": "NO_SUCH_KEY"}})
    converge_sandbox.replace_model(sorter, ["ham"])
    converge_sandbox.replace_model(other_app.add("writer", "llm", model=MODEL), ["Dear Ann"])
    assert app.run(sorter.submit("Lunch?")) == "ham"
    with pytest.raises(TaskFailed, match=r'not replaced the model of writer; call .*replace_model\("writer"'):
        app.run(writer.submit("Answer Ann."))


def test_a_mistake_in_the_model_of_an_agent_still_fails_the_start(converge_sandbox):
    app = App()
    sorter = app.add("sorter", "llm", model="opnai:gpt-5.4-mini")
    with pytest.raises(LookupError, match="opnai"):
        app.run(sorter.submit("Lunch?"))


async def test_a_running_agent_gets_each_new_model_and_streams_its_replies(converge_sandbox):
    app = App()
    desk = app.add("desk", "llm", model=MODEL, tools=[price])
    async with app:
        converge_sandbox.replace_model(desk, [Reply("", (ToolCall("1", "price", {"item": "tea"}),)), "4 euros."])
        assert await desk.options(session="ann").ask("Tea?") == "4 euros."
        second = ScriptedProvider(["You are welcome."])
        assert converge_sandbox.replace_model(desk, second) is second
        handle = desk.options(session="ann").submit("Thanks.")
        pieces = [item["text"] async for _, item in handle.stream() if item["type"] == "text"]
    assert "".join(pieces) == "You are welcome."
    assert "4 euros." in [message.content for message in second.asked[0].messages]


@pytest.mark.quick
async def test_a_chat_gets_the_replies(converge_sandbox):
    app = App()
    desk = app.add("desk", "llm", model=MODEL)
    converge_sandbox.replace_model(desk, ["Welcome."])
    web = chat_api(app, desk, user=lambda _request: ChatUser("ann"))
    message = {"id": "m1", "role": "user", "parts": [{"type": "text", "text": "Hello"}]}
    async with app, httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://localhost") as client:
        response = await client.post("/chat", json={"id": "t1", "messages": [message]})
    assert '"Welcome."' in response.text


def test_a_provider_with_only_chat_is_told_of_the_tools_in_its_prompt(converge_sandbox):
    class Echo:
        def chat(self, messages):
            self.prompt = messages[0]["content"]
            return "Hello."

    app = App()
    desk = app.add("desk", "llm", model=MODEL, tools=[price])
    echo = converge_sandbox.replace_model(desk, Echo())
    assert app.run(desk.submit("Hi")) == "Hello."
    assert "Return the price of an item." in echo.prompt


def test_a_specialist_has_a_model_of_its_own(converge_sandbox):
    app = App()
    billing = app.add("billing", "llm", model=MODEL)
    desk = app.add("desk", "llm", model=MODEL, tools=[billing])

    def reply(messages):
        if messages[-1].role == "tool":
            return f"Billing says {messages[-1].content}"
        return Reply("", (ToolCall("1", "billing", {"request": "Is it paid?"}),))

    converge_sandbox.replace_model(desk, reply)
    converge_sandbox.replace_model(billing, ["paid"])
    assert app.run(desk.submit("My bill?")) == 'Billing says "paid"'


def test_a_budget_counts_at_the_prices_of_the_real_model(converge_sandbox):
    app = App()
    desk = app.add("desk", "llm", model=MODEL, tools=[price], budget={"money": 100.0})
    costly = Reply("", (ToolCall("1", "price", {"item": "tea"}),), usage=Usage(0, 1_000_000))
    model = converge_sandbox.replace_model(desk, ["Cheap.", costly, "Too late."])
    limited = desk.options(budget={"money": 0.5})
    assert app.run(limited.submit("Hi")) == "Cheap."
    with pytest.raises(TaskFailed, match="budget"):
        app.run(limited.submit("Tea?"))
    assert len(model.asked) == 2


def test_a_replacement_lasts_through_all_crashes(converge_sandbox):
    app = App()
    sorter = app.add("sorter", "llm", model=MODEL)
    converge_sandbox.replace_model(sorter, lambda _messages: "spam")

    def scenario():
        assert app.run(sorter.submit("You won!")) == "spam"

    assert converge_sandbox.crash_at_every_step(scenario)


def test_each_wrong_argument_is_told_what_to_do(converge_sandbox):
    app = App()
    sorter = app.add("sorter", "llm", model=MODEL)

    @app.task
    async def handle_mail() -> None: ...

    for agent, model, error, text in [
        (sorter, "spam", TypeError, r"for one reply write \['spam'\]"),
        (sorter, {"label": "spam"}, TypeError, "with JSON as the text of a typed result"),
        (sorter, ScriptedProvider, TypeError, r"not its class; write ScriptedProvider\(…\)"),
        (handle_mail, ["spam"], TypeError, "handle_mail is a function, which has no model; pass the agent"),
        ("handle_mail", ["spam"], TypeError, "handle_mail is a function"),
        (app.add("crier", Crier), ["spam"], TypeError, "crier is a Crier, and replace_model is for an LLMAgent"),
        (app, ["spam"], TypeError, "takes what app.add returned, or an agent's name"),
        ("sortr", ["spam"], LookupError, "Did you mean 'sorter'"),
    ]:
        with pytest.raises(error, match=text):
            converge_sandbox.replace_model(agent, model)


PROJECT = {
    "converge.toml": f'[[agents]]\nname = "judge"\nuse = "llm"\nmodel = "{MODEL}"\n',
    "mail.py": """
from converge.app import App, agent_by_name

app = App()
sorter = app.add("sorter", "llm", model={"use": "scripted", "replies": ["its own"]})

@app.workflow
async def appeal() -> str:
    return await agent_by_name("judge", app).ask("Is it spam?")
""",
    "test_mail.py": """
import sys
import pytest
from mail import app, appeal, sorter

def test_the_sandbox_needs_no_converge_llm(converge_sandbox):
    assert "converge.extensions.llm" not in sys.modules

@pytest.mark.xfail(strict=True)
def test_failing(converge_sandbox):
    converge_sandbox.replace_model(sorter, ["spam"])
    assert app.run(sorter.submit("You won!")) == "ham"

def test_the_next_sandbox(converge_sandbox):
    assert app.run(sorter.submit("You won!")) == "its own"

def test_without_the_sandbox():
    assert app.run(sorter.submit("You won!")) == "its own"

def test_an_agent_of_the_file(converge_sandbox):
    converge_sandbox.replace_model("judge", ["no"])
    assert app.run(appeal.submit()) == "no"

async def test_too_late(converge_sandbox):
    async with app:
        with pytest.raises(RuntimeError, match="before the workers start"):
            converge_sandbox.replace_model("judge", ["no"])
""",
}


def test_a_replacement_ends_with_its_test_and_can_start_an_agent_of_the_config_file(tmp_path):
    for name, text in PROJECT.items():
        (tmp_path / name).write_text(text)
    command = [sys.executable, "-m", "pytest", "-q", "-pconverge.testing._pytest_plugin", "--disable-plugin-autoload"]
    environment = os.environ | {"CONVERGE_STORE": "memory"}
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)
    assert "5 passed, 1 xfailed" in ended.stdout, ended.stdout + ended.stderr
