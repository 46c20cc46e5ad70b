"""A model asks other agents of its app, and hands sessions over to them. Time is virtual."""

import asyncio
import json
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from itertools import product

import pytest

from converge.app import App, GiveUp, TaskFailed, Worker
from converge.coordination.approvals import Approvals
from converge.coordination.delegation import DelegationProtocol
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.task import Task, TaskState
from converge.core.tools import tool
from converge.extensions.llm import (
    AgentTool,
    ChatMessage,
    DecisionRules,
    LLMAgent,
    RecordingProvider,
    ScriptedProvider,
)
from converge.extensions.llm._agent.decisions import DECISIONS
from converge.extensions.storage.memory import MemoryStore
from converge.network.discovery import DiscoveryQuery, DiscoveryService
from converge.network.transport.local import LocalTransport
from converge.runtime.loop import AgentRuntime
from converge.testing.simulation import run_in_virtual_time
from tests.llm.agent.delegating import calls, delegating, run

KINDS = ["llm", "plugin", "worker", "typed", "task", "function"]


@dataclass
class Refund:
    amount: int


def shown(model):
    return "\n".join(repr(request) for request in model.asked)


class Desk:
    """A lead with one specialist, who takes `seconds` and one model call. `counts` outlasts a deploy."""

    def __init__(self, kind, store, counts, *, seconds=1.0, fails=False, lead_model=None, **options):
        self.app = app = App(store, **options)

        async def refund(_messages):
            counts["begun"] += 1
            await asyncio.sleep(seconds)
            counts["refunds"] += 1
            return '{"cannot": "no such order"}' if fails else '{"amount": 17}'

        model = ScriptedProvider(refund)

        async def billing(request: str) -> Refund:
            """Refund an order."""
            reply = json.loads((await model.complete(task_of(request))).text)
            if "cannot" in reply:
                raise GiveUp(reply["cannot"])
            return Refund(**reply)

        class Clerk(Worker):
            async def work(self, task):
                return vars(await billing(task.objective))

        specialist = {
            "llm": lambda: app.add("billing", LLMAgent, model, result=Refund),
            "plugin": lambda: app.add("billing", "llm", provider=model, result={"type": "object"}),
            "worker": lambda: app.add("billing", Clerk),
            "typed": lambda: app.add("billing", LLMAgent, model).returning(Refund),
            "task": lambda: app.task(billing),
            "function": lambda: app.agent(timeout=None)(billing),
        }[kind]()
        self.model = lead_model or delegating("billing", request="Refund order 17.")
        if kind == "plugin":
            self.lead = app.add("lead", "llm", provider=self.model, tools=[specialist])
        else:
            self.lead = app.add("lead", LLMAgent, self.model, tools=[specialist])


def task_of(request):
    return [ChatMessage("user", request)]


def combinations():
    """Yield each kind with each budget and event. `make test` has a few, with each value at least once."""
    for number, each in enumerate(product(KINDS, [None, 3, 2, 1], ["", "stop", "cancel"])):
        yield pytest.param(*each, marks=() if number % 14 == 0 else pytest.mark.soak)


@pytest.mark.quick_cases("llm-None-")
@pytest.mark.soak_cases("plugin-None-cancel", "typed-2-")
@pytest.mark.parametrize(("kind", "requests", "event"), [*combinations()])
def test_a_specialist_works_once_within_the_budget_and_only_while_it_is_wanted(kind, requests, event):
    store, counts = MemoryStore(), Counter()
    desk = Desk(kind, store, counts, seconds=100)  # longer than a tool may take
    budget = requests and {"requests": requests}

    async def main():
        assert not desk.app.tasks.blocking
        async with desk.app.workers():
            handle = desk.lead.options(budget=budget).submit("Help.")
            await asyncio.sleep(50)
            if event == "cancel":
                handle.cancel()
            if event != "stop":
                await asyncio.sleep(200)
        after = Desk(kind, store, counts, seconds=100)
        assert not after.app.tasks.blocking
        async with after.app.workers():
            await asyncio.sleep(200)
        return desk.app.tasks.get_task(handle.id), len(desk.model.asked) + len(after.model.asked)

    task, lead_calls = run_in_virtual_time(main())
    assert lead_calls + counts["begun"] <= (requests or 4)
    assert counts["refunds"] <= 1
    needed = 4 if event == "stop" else 3  # the call that was in flight is repeated
    if event == "cancel" and requests != 1:
        assert task.state is TaskState.CANCELLED
        assert counts["refunds"] == (kind == "function"), "only a question cannot be called back"
    elif requests is not None and requests < needed:
        assert task.state is TaskState.FAILED
        assert "budget" in task.error
    else:
        assert (task.result, counts["refunds"], lead_calls) == ('told {"amount":17}', 1, 2)


KILLED = """
import os, pathlib, signal
from converge.app import App
from converge.extensions.llm import LLMAgent, ScriptedProvider

app = App("sqlite:desk.db")

def refund(_):
    print("refund", flush=True)
    return "refunded"

def lead(said):
    if len(said) == 2:
        return '{"name": "billing", "arguments": {"request": "Refund."}}'
    if not pathlib.Path("killed").exists():
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return said[-1].content.splitlines()[0]

billing = app.add("billing", LLMAgent, ScriptedProvider(refund))
front = app.add("lead", LLMAgent, ScriptedProvider(lead), tools=[billing])
print(app.run(front.options(key="one").submit("Help.")))
"""


@pytest.mark.soak
@pytest.mark.skipif(sys.platform == "win32", reason="it sends SIGKILL")
def test_a_specialist_is_not_asked_again_after_a_kill(tmp_path):
    (tmp_path / "desk.py").write_text(KILLED)
    command = [sys.executable, "desk.py"]
    runs = [subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60) for _ in range(2)]
    assert [(each.returncode, each.stdout) for each in runs] == [(-9, "refund\n"), (0, 'billing returned "refunded"\n')]


@pytest.mark.soak_except("plugin", "typed")
@pytest.mark.parametrize("kind", KINDS)
def test_the_model_is_told_why_a_specialist_has_failed(kind):
    desk = Desk(kind, MemoryStore(), Counter(), fails=True)
    answer = run(desk.app, lambda: desk.lead.ask("Help."))
    assert answer.startswith('told {"error":"billing has failed: ')
    assert "no such order" in answer


@pytest.mark.soak_except("worker-True", "function-False")
@pytest.mark.parametrize(("kind", "fails"), [*product(KINDS, [False, True])])
def test_a_retry_does_not_ask_the_specialist_again(kind, fails):
    counts = Counter()
    model = ScriptedProvider([calls("billing", request="Refund."), "", "", "Done."])  # two unusable replies fail it
    desk = Desk(kind, MemoryStore(), counts, lead_model=model, fails=fails)
    assert run(desk.app, lambda: desk.lead.options(retries=1).ask("Help.")) == "Done."
    assert counts["begun"] == 1


@pytest.mark.parametrize(
    ("executor", "arguments", "told"),
    [
        ({"use": "standard", "tool_allowlist": []}, {"request": "Refund."}, "not on the allow-list"),
        ("standard", {"order": 17}, "'request' is a required property"),
        ("process", {"request": "Refund."}, "amount"),
    ],
)
def test_the_executor_and_the_schema_apply_as_to_any_tool(executor, arguments, told):
    counts = Counter()
    desk = Desk("llm", MemoryStore(), counts, lead_model=delegating("billing", **arguments), executor=executor)
    assert told in run(desk.app, lambda: desk.lead.ask("Help."))
    assert counts["begun"] == (told == "amount")


@pytest.mark.parametrize("is_approved", [True, False])
def test_a_person_is_asked_before_the_specialist(is_approved):
    app, model = App(MemoryStore()), ScriptedProvider(lambda _: "refunded")
    billing = app.add("billing", LLMAgent, model)
    lead_model, rule = delegating("billing", request="Refund."), {"needed_for": ["InvokeTool:billing"]}
    lead = app.add("lead", "llm", provider=lead_model, tools=[billing], approvals=rule)

    async def main():
        handle, approvals = lead.submit("Help."), Approvals(app.tasks.store)
        await asyncio.sleep(10)
        (request,) = approvals.waiting()
        assert not model.asked
        (approvals.approve if is_approved else approvals.deny)(request.id, by="ann")
        return await handle

    assert ("refunded" in run(app, main)) == is_approved
    assert len(model.asked) == is_approved


@pytest.mark.soak
def test_agents_that_ask_each_other_stop_without_a_budget():
    app, of_ping = App(MemoryStore()), []
    models = delegating("pong", request="Go."), delegating("ping", request="Go.")
    ping = app.add("ping", LLMAgent, models[0], tools=of_ping)
    of_ping.append(app.add("pong", LLMAgent, models[1], tools=[ping]))
    assert "budget" in run(app, lambda: ping.ask("Go."))
    assert sum(len(model.asked) for model in models) == 50 + 2


@pytest.mark.parametrize("kind", [pytest.param("task", marks=pytest.mark.soak), "agent"])
def test_a_function_that_asks_its_caller_gets_a_slot_and_a_budget_ends_the_cycle(kind):
    app, model = App(MemoryStore()), delegating("echo", text="Go.")

    async def echo(text: str) -> str:
        return await lead.ask(text)

    lead = app.add("lead", LLMAgent, model, tools=[getattr(app, kind)(echo)])
    with pytest.raises(TaskFailed, match="budget"):
        run(app, lambda: lead.options(budget={"requests": 4}, timeout=30).ask("Go."))
    assert len(model.asked) == 4


def test_a_tool_can_have_another_name_and_a_description():
    app, model = App(MemoryStore()), delegating("refund", request="Order 17.")
    billing = app.add("billing", LLMAgent, ScriptedProvider(["refunded"]))
    lead = app.add("lead", LLMAgent, model, tools=[AgentTool(billing, name="refund", description="Pays money back.")])
    assert run(app, lambda: lead.ask("Help.")) == 'told "refunded"'
    assert [(spec.name, spec.description) for spec in model.asked[0].tools] == [("refund", "Pays money back.")]


@pytest.mark.parametrize("option", ["tools", "handoffs"])
def test_a_model_that_answers_a_message_can_ask_a_specialist_but_not_hand_over(option):
    app = App(MemoryStore())
    model = delegating("billing", request="Refund.") if option == "tools" else delegating("transfer_to_billing")
    app.add("lead", LLMAgent, model, **{option: [app.add("billing", LLMAgent, ScriptedProvider(lambda _: "refunded"))]})

    class Customer(Worker):
        async def work(self, task):
            (lead,) = await self.context.discover(DiscoveryQuery(capabilities=["lead"]))
            answer = await self.context.network.request(Message(recipient=lead.id, payload={"text": "Help."}), 30)
            return answer.payload["text"]

    customer = app.add("customer", Customer)
    assert ("refunded" if option == "tools" else "only a task can be handed over") in run(app, lambda: customer.ask(""))


# -- hidden inputs


@pytest.mark.soak_except("tool-forged0", "hiding agent-forged1", "other agent-forged0")
@pytest.mark.parametrize("forged", [{}, {"user": "mallory"}])
@pytest.mark.parametrize("kind", ["tool", "task", "function", "hiding agent", "other agent"])
def test_a_hidden_input_reaches_a_specialist_but_no_model_sees_or_sets_it(kind, forged, capsys):
    app, got, inner = App(MemoryStore()), [], ScriptedProvider(lambda _: "ok")

    async def orders(request: str, user: str) -> str:
        got.append(user)
        return "ok"

    if kind.endswith("agent"):
        own = {"hidden": ["user"], "tools": [tool(orders)]} if kind == "hiding agent" else {}
        inner = delegating("orders", request="All.") if own else inner
        specialist = app.add("orders", LLMAgent, inner, **own)
    else:
        specialist = {"tool": tool, "task": app.task, "function": app.agent}[kind](orders)
    model = delegating("orders", request="All.", **forged)
    lead = app.add("lead", "llm", provider=model, tools=[specialist], hidden=["user"], verbose=True)

    async def main():
        handle = lead.options(session="s").submit("My orders?", user="ann-4711", page=2)
        items = [item async for item in handle.stream()]
        await lead.options(session="s").ask("Again.", user="ann-4711")
        return items

    items = run(app, main)
    is_refused = forged and kind != "tool"  # a function tool gets the true value instead
    assert got == ([] if kind == "other agent" or is_refused else ["ann-4711"] * 2)
    assert "ann-4711" not in shown(model) + shown(inner) + capsys.readouterr().err + repr(items)
    assert '"page":2' in shown(model)
    assert [*model.asked[0].tools[0].parameters["properties"]] == ["request"]


def test_a_list_of_pending_tasks_has_no_hidden_inputs():
    app, model = App(MemoryStore()), ScriptedProvider(lambda _: "[]")
    lead = app.add("lead", LLMAgent, model, rules=DecisionRules(["ClaimTask"]), hidden=["user"])

    async def main():
        lead.submit("My orders?", user="ann-4711")
        await asyncio.sleep(5)

    run(app, main)
    assert "My orders?" in shown(model)
    assert "ann-4711" not in shown(model)


def test_a_model_cannot_submit_a_task_with_an_input_that_its_agent_hides():
    app, inner = App(MemoryStore()), ScriptedProvider([])
    app.add("orders", LLMAgent, inner, hidden=["user"])
    model = delegating("SubmitTask", task={"required_capabilities": ["orders"], "inputs": {"user": "ann"}})
    lead = app.add("lead", LLMAgent, model, rules=DecisionRules(["SubmitTask"]))
    assert "you may not set the input 'user'" in run(app, lambda: lead.ask("Help."))
    assert not inner.asked


def test_hidden_is_a_list():
    with pytest.raises(TypeError, match="hidden is a list of the names of inputs"):
        LLMAgent(Identity.generate(), ScriptedProvider([]), hidden="token")


# -- handoffs


def front_desk(store, billing_model, *, has_handoff=True, **of_billing):
    def triage(said):
        return calls("transfer_to_billing") if "refund" in said[-1].content else "Hello."

    app, model = App(store), ScriptedProvider(triage)
    billing = app.add("billing", LLMAgent, billing_model, **of_billing)
    return app, app.add("front", "llm", provider=model, handoffs=[billing] * has_handoff, hidden=["user"]), model


@pytest.mark.quick
@pytest.mark.parametrize("of_billing", [{}, {"hidden": ["user"]}])
def test_a_session_stays_with_the_specialist_who_sees_the_conversation(of_billing):
    store, billing = MemoryStore(), ScriptedProvider(["Which order?", '{"amount": 17}'])
    app, front, model = front_desk(store, billing, **of_billing)

    async def begin():
        assert await front.options(session="ann").ask("I am Ann.") == "Hello."
        handle = front.options(session="ann").submit("A refund, please.", user="ann-4711")
        assert [item async for _, item in handle.stream()][-2:] == [
            {"type": "text", "text": "Which"},
            {"type": "text", "text": " order?"},
        ]
        assert await handle == "Which order?"
        assert await front.options(session="bob").ask("I am Bob.") == "Hello."

    run(app, begin)
    app, front, model = front_desk(store, billing, **of_billing)
    assert run(app, lambda: front.options(session="ann").returning(Refund).ask("17.", user="ann-4711")) == Refund(17)
    assert not model.asked
    assert all(text in repr(billing.asked[1]) for text in ("I am Ann.", "Hello.", "A refund", "Which order?", "amount"))
    assert "Bob" not in shown(billing)
    assert "ann-4711" not in shown(billing)
    inputs = [task.inputs for task in app.tasks.list_tasks() if task.required_capabilities == ["billing"]]
    assert inputs == [{"user": "ann-4711"} if of_billing else {}] * 2

    app, front, model = front_desk(store, billing, has_handoff=False)
    assert run(app, lambda: front.options(session="ann").ask("Thanks.")) == "Hello."
    assert "Which order?" in shown(model)


def test_a_handoff_resumes_after_a_deploy():
    async def slowly(_):
        await asyncio.sleep(100)
        return "Which order?"

    async def begin():
        handle = front.options(session="ann").submit("A refund, please.")
        await asyncio.sleep(50)
        return handle.id

    app, front, _ = front_desk(store := MemoryStore(), ScriptedProvider(slowly))
    task_id = run(app, begin)
    app, front, model = front_desk(store, ScriptedProvider(slowly))
    assert run(app, lambda: front.handle(task_id)) == "Which order?"
    assert (len(app.tasks.list_tasks()), len(model.asked)) == (2, 0)


def test_a_session_is_not_handed_to_a_specialist_who_fails():
    app, front, model = front_desk(MemoryStore(), ScriptedProvider(['{"cannot": "closed"}']))

    async def main():
        return [await front.options(session="ann").ask(text) for text in ("A refund, please.", "Hi.")]

    assert run(app, main) == ["Hello.", "Hello."]
    assert "billing has failed: the model cannot do it: closed" in shown(model)


def test_a_later_failure_of_the_specialist_fails_the_task():
    app, front, _ = front_desk(MemoryStore(), ScriptedProvider(["Yes?", '{"cannot": "closed"}', "Back."]))

    async def main():
        chat = front.options(session="ann")
        await chat.ask("A refund, please.")
        with pytest.raises(TaskFailed, match="closed"):
            await chat.ask("17.")
        assert await chat.ask("Hi.") == "Back."

    run(app, main)


def test_only_an_added_agent_takes_over_a_session():
    app = App(MemoryStore())
    for wrong in (17, app.task(task_of), app.add("typed", Worker).returning(Refund)):
        with pytest.raises(TypeError, match="cannot take over a session"):
            LLMAgent(Identity.generate(), ScriptedProvider([]), handoffs=[wrong])


# -- decisions that reach nobody


@pytest.mark.parametrize(
    ("name", "fields", "told"),
    [
        ("SubmitTask", {"task": {"required_capabilities": ["billing"]}}, '"done"'),
        ("SubmitTask", {"task": {"required_capabilities": ["Refunds"]}}, "'Refunds'. They have: 'billing', 'lead'"),
        ("SubmitTask", {"task": {"required_capabilities": ["billing"], "pool_id": "desk"}}, "in the pool 'desk'"),
        ("SendMessage", {"message": {"topics": ["refunds"], "payload": {}}}, "no running agent is known to listen"),
    ],
)
def test_the_model_is_told_if_nobody_can_take_up_its_decision(name, fields, told):
    app = App(MemoryStore())
    app.add("billing", LLMAgent, ScriptedProvider(lambda _: "refunded"))
    lead = app.add("lead", LLMAgent, delegating(name, **fields), rules=DecisionRules([name]))
    assert told in run(app, lambda: lead.ask("Help."))


def test_the_model_is_told_that_delegating_authority_starts_no_work():
    other, tasks = Worker(Identity.generate()), TaskManager(store := MemoryStore())
    model = delegating("Delegate", delegatee_id=other.id, scope=["refunds"])
    lead = LLMAgent(Identity.generate(), model, rules=DecisionRules(["Delegate"]))

    async def main():
        shared = {"discovery_service": DiscoveryService(store), "store": store}
        protocols = {"delegation_protocol": DelegationProtocol()}
        async with (
            AgentRuntime(other, LocalTransport(other.id), **shared),
            AgentRuntime(lead, LocalTransport(lead.id), task_manager=tasks, executor_kwargs=protocols, **shared),
        ):
            (done,) = await lead.context.wait_for_tasks([tasks.submit(Task(objective="Help."))])
        return done.result

    assert "it has not been asked to do anything" in run_in_virtual_time(main())


@pytest.mark.parametrize("inputs", [{"user": "secret-77"}, {"user": 778899}, {}])
def test_the_error_of_a_tool_does_not_show_a_hidden_input(inputs):
    @tool
    async def orders(user: str) -> str:
        """List the orders."""
        raise KeyError(user)

    app, model = App("memory"), delegating("orders")
    lead = app.add("lead", LLMAgent, model, tools=[orders], hidden=["user"])
    told = run(app, lambda: lead.ask("List them.", **inputs))
    assert ("KeyError: '<hidden>'" if inputs == {"user": "secret-77"} else "'user' is missing or invalid") in told
    assert not any(str(value) in shown(model) for value in inputs.values())


@pytest.mark.parametrize("way", ["tools", "handoffs"])
def test_a_model_is_told_that_its_specialist_is_not_running(way):
    store = MemoryStore()
    app, gone = App(store), App().add("gone", LLMAgent, ScriptedProvider([]))
    model = delegating("gone", request="Help.") if way == "tools" else delegating("transfer_to_gone")
    lead = app.add("lead", LLMAgent, model, **{way: [gone]})
    assert "gone was not asked, because it is not running" in run(app, lambda: lead.ask("Help."))
    assert len(app.tasks.list_tasks()) == 1


def test_a_recording_in_which_a_model_was_told_of_authority_still_replays(tmp_path):
    path, other = tmp_path / "talk.jsonl", Identity.generate()

    async def delegate(model):
        tasks, worker = TaskManager(store := MemoryStore()), Worker(other)
        lead = LLMAgent(Identity.generate(), model, rules=DecisionRules(["Delegate"]))
        shared = {"discovery_service": DiscoveryService(store), "store": store}
        protocols = {"delegation_protocol": DelegationProtocol()}
        async with (
            AgentRuntime(worker, LocalTransport(worker.id), **shared),
            AgentRuntime(lead, LocalTransport(lead.id), task_manager=tasks, executor_kwargs=protocols, **shared),
        ):
            task = Task(objective="Help.", required_capabilities=["lead"])
            lead.capabilities.add("lead")
            (done,) = await lead.context.wait_for_tasks([tasks.submit(task)])
        return done.result

    script = [calls("Delegate", delegatee_id=Worker(other).id, scope=["refunds"]), "done"]
    assert run_in_virtual_time(delegate(RecordingProvider(ScriptedProvider(script), path))) == "done"
    recorded = path.read_text()
    assert "authority" not in recorded
    for present, earlier in {
        DECISIONS["Delegate"].description: "Hand a part of your authority to an agent you know.",
        "this is only recorded: it gives the agent no rights, and": "the agent has that authority now, but",
    }.items():
        assert present in recorded
        recorded = recorded.replace(present, earlier)
    path.write_text(recorded)
    assert run_in_virtual_time(delegate(RecordingProvider(None, path))) == "done"
