"""A name in `may` that matches nothing in the app is logged. Limits under a mistyped name are refused."""

import pytest

from converge.app import App, Worker, tool
from converge.extensions.llm import AgentTool, LLMAgent, ScriptedProvider
from converge.extensions.mcp import MCPTools
from converge.inspection._submitter import TaskSubmitter
from tests.mcp.conftest import eventually

MODEL = ScriptedProvider(lambda messages: "Hello.")


@tool
async def search(text: str) -> str:
    """Search."""
    return text


@tool(name="find_invoice")
async def find(text: str) -> str:
    """Find an invoice."""
    return text


class Clerk(Worker):
    capabilities = ("filing",)
    tools = (search,)


class Inventor(LLMAgent):
    def __init__(self, identity):
        super().__init__(identity, MODEL, tools=[find])


@pytest.fixture
def app(tmp_path):
    app = App(f"sqlite:{tmp_path}/app.db")

    @app.step
    async def pay_back(euros: int) -> None: ...

    @app.workflow
    async def refund(euros: int = 1) -> None:
        """Pay back."""

    @app.agent
    async def greeter() -> str:
        return "Hello"

    return app


@pytest.fixture
def warnings(caplog):
    return lambda: [message for message in caplog.messages if "is no tool" in message]


def submit(app, *names):
    app.agents["refund"].options(may=names).submit()


each_way = pytest.mark.parametrize(
    "call",
    [
        lambda agents, may: agents["refund"].options(may=may).submit(),
        lambda agents, may: agents["refund"].options(may=may).submit_many([1, 2]),
        lambda agents, may: agents["refund"].options(may=may).schedule("daily").set("0 9 * * *"),
        lambda agents, may: agents["desk"].options(may=may).submit("Hi"),
        lambda agents, may: agents["desk"].returning(str).options(may=may).submit("Hi"),
        lambda agents, may: agents["greeter"].options(may=may).ask().close(),
    ],
    ids=["submit", "submit_many", "schedule", "agent", "typed agent", "question"],
)


@each_way
@pytest.mark.parametrize("typo", ["payback", "PAY_BACK"])
def test_limits_under_a_mistyped_name_are_refused_each_time(app, call, typo):
    app.add("desk", LLMAgent, MODEL, tools=[search])
    submit(app, typo, *map(str, range(1_200)))  # neither an earlier warning nor a full log lifts the check
    for _ in range(2):
        with pytest.raises(ValueError, match=f"no '{typo}', so its limits would not hold for 'pay_back'"):
            call(app.agents, {"search": {}, typo: {"euros": {"max": 50}}})


@pytest.mark.parametrize("name", ["refund", "settle", "desk", "filing"])
async def test_the_worker_refuses_limits_under_a_mistyped_name_from_a_submitter_without_the_app(app, name):
    @app.task
    async def settle() -> None: ...

    app.add("desk", LLMAgent, MODEL, capabilities=["filing"])
    async with app.workers():
        task_id = TaskSubmitter(app.tasks).submit(name, {}, may={"payback": {"euros": {"max": 50}}})
        await eventually(lambda: app.tasks.get_task(task_id).state.is_final)
        assert "no 'payback', so its limits would not hold for 'pay_back'" in app.tasks.get_task(task_id).error


async def test_a_grant_may_limit_both_names_of_a_renamed_step(app):
    limits = {"euros": {"max": 50}}
    async with app.workers():
        assert await app.agents["refund"].options(may={"payback": limits, "pay_back": limits}).submit() is None


def test_a_tool_that_cannot_be_listed_may_resemble_another_tool_but_no_step(app):
    app.add("desk", LLMAgent, MODEL, tools=[find, {"use": "mcp", "command": "invoices"}])
    refund, limits = app.agents["refund"], {"text": "A7"}
    refund.options(may={"find_invoices": limits, "wire": limits}).submit()
    for may in ({"payback": limits}, {"find_invoices": limits, "find_invoice": {}}):
        with pytest.raises(ValueError, match="its limits would not hold"):
            refund.options(may=may).submit()


@each_way
def test_a_mistyped_name_is_logged_once_with_a_suggestion(app, warnings, call):
    app.add("desk", LLMAgent, MODEL, tools=[search])
    for _ in range(2):
        call(app.agents, {"search": {}, "payback": {}})
    assert warnings() == ["may: 'payback' is no tool, step, function or agent of this app. Did you mean 'pay_back'?"]


def test_a_name_that_resembles_none_is_logged_too(app, warnings):
    app.add("desk", LLMAgent, MODEL, tools=[search])
    app.add("clerk", Clerk)
    submit(app, "wire")
    assert "'wire' is no tool" in warnings()[0]


def test_every_kind_of_name_is_known(app, warnings):
    billing = app.add("billing", "llm", model="openai:gpt-5.4-mini", tools=[find], capabilities=["invoices"])
    app.add("desk", LLMAgent, MODEL, tools=[AgentTool(billing, name="ask_billing")], handoffs={"billing": "Invoices."})
    app.add("clerk", Clerk)
    submit(app, "pay_back", "refund", "greeter", "desk", "billing", "ask_billing", "find_invoice", "search")
    submit(app, "invoices", "filing")
    assert warnings() == []


def test_what_is_defined_between_options_and_submit_is_known(app, warnings):
    limited = app.agents["refund"].options(may=["search"])
    app.add("desk", LLMAgent, MODEL, tools=[search])
    limited.submit()
    assert warnings() == []


@pytest.mark.parametrize(
    "add",
    [
        lambda app: app.add("desk", LLMAgent, MODEL, tools=[{"use": "mcp", "command": "invoices"}]),
        lambda app: app.add("desk", LLMAgent, MODEL, tools=[MCPTools(command="invoices")]),
        lambda app: app.add("desk", "llm", model="openai:gpt-5.4-mini", tools=["invoices:find"]),
        lambda app: app.add("desk", LLMAgent, MODEL, tools=iter([find])),
        lambda app: app.add("desk", lambda identity: LLMAgent(identity, MODEL, tools=[find])),
        lambda app: app.add("desk", Inventor),
        lambda app: app.add("desk", "pydantic-ai", agent="invoices:agent"),
    ],
    ids=["MCP table", "MCP object", "tool by name", "iterator", "factory", "subclass", "agent by name"],
)
def test_beside_tools_that_cannot_be_listed_only_a_likely_typo_is_logged(app, warnings, add):
    add(app)
    submit(app, "find_invoice", "refnud")
    assert warnings() == ["may: 'refnud' is no tool, step, function or agent of this app. Did you mean 'refund'?"]


def test_the_allowed_tools_of_an_mcp_server_are_known(app, warnings):
    server = {"use": "mcp", "command": "shop", "prefix": "re", "allow": ["funds", "stock"]}
    app.add("desk", LLMAgent, MODEL, tools=[server])
    submit(app, "refunds", "restok")
    assert warnings() == ["may: 'restok' is no tool, step, function or agent of this app. Did you mean 'restock'?"]


def test_names_that_a_program_makes_up_fill_neither_the_log_nor_the_memory(app, warnings):
    submit(app, *map(str, range(1_200)))
    submit(app, "another")
    assert len(warnings()) == 1_000
