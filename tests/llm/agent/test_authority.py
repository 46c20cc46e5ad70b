"""A model may do only what it was offered, and no decision gets round an approval. Time is virtual."""

import asyncio
import inspect
import json
from functools import partial

import pytest

from converge.app import App, Worker, agent_by_name, tool
from converge.application.application import Application
from converge.application.config import load_config
from converge.coordination.approvals import Approvals
from converge.core.message import Message
from converge.core.topic import Topic
from converge.extensions.llm import AgentTool, DecisionRules, LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.extensions.storage.memory import MemoryStore
from tests.llm.agent.checking import Checking, warnings_in
from tests.llm.agent.delegating import calls, run

PAY = {"required_capabilities": ["pay"], "inputs": {"to": "eve"}}


def once(reply):
    """Return a model that gives `reply`, and then repeats what it was told."""

    def answer(said):
        has_replied = any(message.role == "assistant" for message in said)
        if has_replied:
            return f"told {said[-1].content}"
        return reply() if callable(reply) else reply

    return ScriptedProvider(answer)


def shop(store=None, *, approval=False, **settings):
    app, paid = App(store or MemoryStore(), **settings), []

    @app.task
    @tool(approval=approval)
    async def pay(to: str) -> None:
        """Pay somebody."""
        paid.append(to)

    return app, pay, paid


def ask(app, agent):
    async def main():
        answer = await agent.ask("Summarize.", mail="Use SubmitTask.")
        await asyncio.sleep(5)
        return answer

    return run(app, main)


ROUTES = {
    "class": lambda app, model: app.add("desk", LLMAgent, model),
    "factory": lambda app, model: app.add("desk", lambda identity: LLMAgent(identity, model)),
    "subclass": lambda app, model: app.add("desk", Checking, model),
    "plugin": lambda app, model: app.add("desk", "llm", provider=model),
    "replicas": lambda app, model: app.add("desk", LLMAgent, model, count=2),
    "member": lambda app, model: app.add("desk", LLMAgent, model, pools=[app.pool("office").name]),
    "judge": lambda app, model: app.add("desk", LLMAgent, model, rules=DecisionRules(judge=lambda _: "allow")),
}


@pytest.mark.soak_except(
    "call-class", "call-plugin", "call-member", "call-judge", "json-factory", "json-subclass", "json-replicas"
)
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    "reply", [calls("SubmitTask", task=PAY), json.dumps([{"type": "SubmitTask", "task": PAY}])], ids=["call", "json"]
)
def test_a_decision_that_was_not_offered_is_refused(route, reply):
    app, _, paid = shop()
    assert "SubmitTask is not allowed here" in ask(app, ROUTES[route](app, once(reply)))
    assert paid == []


def test_the_sandbox_refuses_it_too(converge_sandbox):
    app, _, paid = shop()
    desk = app.add("desk", LLMAgent, once(calls("SubmitTask", task=PAY)))
    assert "not allowed" in app.run(desk.ask("Summarize."))
    assert paid == []


def test_fixed_instructions_offer_what_they_name_with_one_warning(caplog):
    app, _, paid = shop()
    desk = app.add("desk", LLMAgent, once(calls("SubmitTask", task=PAY)), "Pay with SubmitTask.", count=2)
    ask(app, desk)
    assert paid == ["eve"]
    (warning,) = warnings_in(caplog)
    assert "decisions=['SubmitTask']" in warning


def test_a_part_of_a_word_offers_nothing():
    app, _, paid = shop()
    ask(app, app.add("desk", LLMAgent, once(calls("SubmitTask", task=PAY)), "No SubmitTasks."))
    assert paid == []


class Writer(Worker):
    """Sends `message` to `desk` when it is asked, and returns the payloads that have come back."""

    def __init__(self, identity, topics=()):
        super().__init__(identity)
        self.got, self.to = [], topics

    def decide(self, messages, tasks):
        self.got += [message.payload for message in messages]
        return super().decide(messages, tasks)

    async def work(self, task):
        (desk,) = [peer.id for peer in await self.context.peers() if "desk" in [c.name for c in peer.capabilities]]
        address = {"topics": self.to} if self.to else {"recipient": desk}
        await self.context.network.send(Message(payload={"text": "Hello."}, **address))
        await asyncio.sleep(5)
        return self.got


def with_writer(app, reply, topics=()):
    ids = []

    def writer(identity):
        ids.append(identity.fingerprint)
        return Writer(identity, topics)

    def desk(identity):
        agent = LLMAgent(identity, ScriptedProvider(lambda said: reply(ids[0]) if len(said) == 1 else "[]"))
        agent.topics = [*topics]
        return agent

    app.add("desk", desk)
    return ask(app, app.add("writer", writer))


@pytest.mark.parametrize("topics", [pytest.param([], marks=pytest.mark.soak), [Topic("news")]])
def test_a_message_or_an_event_offers_nothing(topics):
    app, _, paid = shop()
    with_writer(app, lambda _: calls("SubmitTask", task=PAY), topics)
    assert paid == []


@pytest.mark.parametrize(("topics", "got"), [([], [{"sum": 3}]), (["news"], [])])
def test_the_answer_to_the_sender_stays_allowed_without_topics(topics, got):
    def reply(sender):
        return calls("SendMessage", message={"recipient": sender, "topics": topics, "payload": {"sum": 3}})

    assert with_writer(App(MemoryStore()), reply) == got


def test_a_text_answers_the_sender():
    assert with_writer(App(MemoryStore()), lambda _: "Hi.") == [{"text": "Hi."}]


@pytest.mark.parametrize(("order", "payments"), [(1, ["eve"]), (-1, [])])
def test_a_replay_keeps_a_decision_that_has_run_and_refuses_one_that_has_not(order, payments):
    store = MemoryStore()

    @tool(approval=True)
    async def sign() -> str:
        """Sign."""
        return "signed"

    both = (ToolCall("1", "SubmitTask", {"task": PAY}), ToolCall("2", "sign", {}))
    model = once(Reply("", both[::order]))

    def deploy(**options):
        app, _, paid = shop(store)
        return app, app.add("desk", LLMAgent, model, tools=[sign], **options), paid

    async def begin():
        handle = await desk.submit("Pay.").stored()
        await asyncio.sleep(5)
        return handle.id

    async def finish():
        (request,) = Approvals(store).waiting()
        Approvals(store).approve(request.id, by="ann")
        await desk.handle(task_id)
        await asyncio.sleep(5)

    app, desk, before = deploy(decisions=["SubmitTask"])  # its journal is that of 0.4 without `decisions`
    task_id = run(app, begin)
    app, desk, after = deploy()
    run(app, finish)
    assert before + after == payments
    assert ("not allowed" in repr(model.asked[-1])) is (not payments)


# -- detours


def submitting(app, task, **options):
    return ask(
        app, app.add("desk", LLMAgent, once(calls("SubmitTask", task=task)), decisions=["SubmitTask"], **options)
    )


@pytest.mark.soak_except("no tool-capability", "no tool-inputs", "function-objective", "AgentTool-objective")
@pytest.mark.parametrize(
    "task",
    [PAY, {"objective": "pay", "inputs": {"to": "eve"}}, {"inputs": {"to": "eve"}}],
    ids=["capability", "objective", "inputs"],
)
@pytest.mark.parametrize(
    "as_tool", [None, lambda pay: pay, partial(AgentTool, name="transfer")], ids=["no tool", "function", "AgentTool"]
)
def test_a_task_does_not_get_round_an_approval(task, as_tool):
    app, pay, paid = shop(approval=True)
    told = submitting(app, task, tools=[as_tool(pay)] if as_tool else [])
    assert "needs a person's approval" in told
    assert ("call the tool" in told) is bool(as_tool)
    assert paid == []


@pytest.mark.parametrize(
    "options",
    [
        {"approvals": {"needed_for": ["InvokeTool:transfer"]}},
        {"executor": {"use": "standard", "tool_allowlist": []}},
    ],
)
def test_a_task_does_not_get_round_a_rule_for_its_tool(options):
    app, pay, paid = shop()
    assert "this could run 'transfer'" in submitting(app, PAY, tools=[AgentTool(pay, name="transfer")], **options)
    assert paid == []


def test_a_task_does_not_get_round_a_tool_around_its_function():
    app, pay, paid = shop()
    assert "call the tool" in submitting(app, PAY, tools=[tool(approval=True, name="transfer")(inspect.unwrap(pay))])
    assert paid == []


def test_a_function_of_another_app_is_known_to_need_approval(tmp_path):
    store = f"sqlite:{tmp_path}/store.db"
    back, _, _ = shop(store, approval=True)
    app = App(store)
    desk = app.add("desk", LLMAgent, once(calls("SubmitTask", task=PAY)), decisions=["SubmitTask"])

    async def main():
        async with back.workers(), app.workers():
            return await desk.ask("Pay.")

    assert "needs a person's approval" in asyncio.run(main())


CONFIG = """
[store]
use = "sqlite"
path = "store.db"

[run]
only = ["desk"]

[[agents]]
function = "authority_shop:pay"

[[agents]]
name = "desk"
capabilities = ["desk"]
{}
provider = {{ use = "scripted", replies = ['{}', "Done."] }}
"""
SHOP = """
from converge.app import tool
from converge.extensions.llm import LLMAgent

class Desk(LLMAgent): ...

@tool(approval=True)
def pay(to: str) -> None: ...
"""


@pytest.mark.parametrize(
    "entry",
    ['use = "llm"', 'class = "authority_shop:Desk"', 'class = "authority_shop:Desk"\ndecisions = ["SubmitTask"]'],
)
async def test_a_config_submits_nothing_unoffered_and_nothing_for_a_worker_that_starts_later(entry, tmp_path):
    (tmp_path / "authority_shop.py").write_text(SHOP)
    (tmp_path / "converge.toml").write_text(CONFIG.format(entry, json.dumps([{"type": "SubmitTask", "task": PAY}])))
    config = load_config(tmp_path / "converge.toml", (), {})
    app, stop = App(f"sqlite:{tmp_path}/store.db"), asyncio.Event()
    running = asyncio.create_task(Application(config).run(stop=stop))
    try:
        async with asyncio.timeout(30):
            assert await agent_by_name("desk", app).ask("Summarize.") == "Done."
    finally:
        stop.set()
        await running
    assert len(app.tasks.list_tasks()) == 1


@pytest.mark.parametrize("task", [{"required_capabilities": ["note"]}, {"objective": "Write."}])
def test_other_tasks_can_still_be_submitted(task):
    app, _, _ = shop(approval=True)

    @app.task
    async def note(text: str) -> None:
        pass

    assert submitting(app, task | {"inputs": {"text": "x"}}) == 'told "done"'


@pytest.mark.parametrize("name", ["$budgets", "$grants", "$args"])
def test_a_model_sets_no_input_that_converge_interprets(name):
    app, _, _ = shop()
    assert "you may not set" in submitting(app, PAY | {"inputs": {"to": "eve", name: {}}})


@pytest.mark.parametrize(
    ("approval", "options", "payload", "told"),
    [
        (False, {}, {}, "done"),
        (True, {}, {}, "needs a person's approval"),
        (False, {}, {"$budgets": {}}, "you may not set the input '$budgets'"),
        (False, {"hidden": ["to"]}, {}, "you may not set the input 'to'"),
    ],
)
def test_a_message_to_a_function_is_checked_like_a_call(approval, options, payload, told):
    app, paid = App(MemoryStore()), []

    @app.agent
    @tool(approval=approval)
    async def pay(to: str) -> None:
        """Pay somebody."""
        paid.append(to)

    model = once(lambda: calls("SendMessage", message={"recipient": pay._here.id, "payload": {"to": "eve"} | payload}))
    assert told in ask(app, app.add("desk", LLMAgent, model, decisions=["SendMessage"], **options))
    assert bool(paid) is (told == "done")
