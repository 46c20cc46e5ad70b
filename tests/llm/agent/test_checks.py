"""Computed instructions, checks and summaries."""

import asyncio
import sys
from dataclasses import dataclass
from functools import partial

import pytest

from converge.app import App, TaskFailed, tool
from converge.coordination.approvals import Approvals
from converge.core.identity import Identity
from converge.core.message import Message
from converge.extensions.llm import Blocked, LLMAgent, ScriptedProvider
from converge.extensions.storage.memory import MemoryStore
from converge.plugins import default_manager
from tests.llm.agent.chatting import PDF, approve_all, calls, items_of, last_prompt, last_words, outcome, run, text_in


@tool
async def refund() -> str:
    return "receipt-7"


async def screen(question):
    if "password" in question:
        raise Blocked("No passwords.")
    return question.replace("4111", "[card]")


async def scrub(answer):
    if "POISON" in answer:
        raise Blocked("I cannot say.")
    return answer.replace("SECRET", "[hidden]")


def talkative(messages):
    if messages[-1].role != "tool":
        return calls("refund", "A SECRET first.")
    question = messages[-3].content.splitlines()[-1]
    return {"poison": "POISON", "fail": '{"cannot": "SECRET"}'}.get(question, "A SECRET.")


def desk(*, hands_over=False, of_specialist=None, **options):
    app = App()
    model = ScriptedProvider(talkative)
    if hands_over:
        app.add("billing", LLMAgent, model, tools=[refund], **(of_specialist or {}))
        triage = ScriptedProvider(lambda _: calls("transfer_to_billing", "SECRET"))
        return app, app.add("desk", LLMAgent, triage, handoffs=["billing"], **options), model
    return app, app.add("desk", LLMAgent, model, tools=[refund], **options), model


@pytest.mark.parametrize(
    "where", [pytest.param("alone", marks=pytest.mark.quick), "before a handoff", "behind a handoff"]
)
def test_no_unchecked_text_reaches_a_model_or_a_reader(where, caplog):
    checks = {"check_question": screen, "check_answer": scrub}
    own = {} if where == "behind a handoff" else checks
    app, agent, model = desk(hands_over=where != "alone", of_specialist={} if own else checks, **own)

    async def turn(text):
        handle = agent.options(session="s", retries=2).submit(text)
        streamed = text_in(await items_of(handle, all=True))
        ended = await outcome(handle)
        if isinstance(ended, TaskFailed):
            assert "SECRET" not in ended.reason
            ended = ended.raised(Blocked) and ended.reason
        return ended, streamed if own else streamed.removeprefix("SECRET")

    async def main():
        for _ in range(2):
            assert await turn("my password") == ("No passwords.", "")
            assert await turn("poison") == ("I cannot say.", "")
            assert await turn("card 4111") == ("A [hidden].", "A [hidden].")
        assert "Traceback" not in caplog.text
        assert await turn("fail") == (False, "")

    run(app, main)
    assert "password" not in repr(model.asked)
    assert "card 4111" not in repr(model.asked)


def test_the_history_has_the_checked_texts_and_the_calls_of_a_blocked_answer():
    app, agent, model = desk(check_question=screen, check_answer=scrub)

    async def main():
        for text in ("card 4111", "my password", "poison", "well?"):
            await outcome(agent.options(session="s").ask(text))

    run(app, main)
    history = [message.content for message in last_prompt(model)[:5]]
    assert history[:2] == ["card [card]", "A [hidden]."]
    assert "receipt-7" in history[2]
    assert history[3:] == ["[This answer was not completed.]", "well?"]


@pytest.mark.soak_except("False-user", "False-assistant")
@pytest.mark.parametrize("role", ["user", "assistant"])
@pytest.mark.parametrize("hands_over", [False, True])
def test_each_text_in_a_given_history_is_checked_and_a_blocked_one_is_left_out(hands_over, role):
    app, agent, model = desk(hands_over=hands_over, check_question=screen)
    history = [{"role": role, "content": text} for text in ("my password", "card 4111")]
    assert run(app, lambda: agent.options(history=history).ask("well?")) == "A SECRET."
    assert last_words(model).count("[card]") == 1
    assert "4111" not in last_words(model)
    assert "password" not in last_words(model)


def test_the_names_of_files_are_checked():
    app, agent, model = desk(check_question=screen)
    files = [{"name": name, "data": PDF} for name in ("my password.pdf", "4111.pdf")]
    run(app, lambda: agent.ask("well?", files=files))
    (question, *_) = last_prompt(model)
    assert (len(question.attachments), "[card].pdf" in question.content) == (2, True)
    assert "password" not in question.content


@pytest.mark.parametrize(
    ("by", "reason", "told"),
    [
        ("ann", "my password", 'ann denied it"'),
        ("ann", "card 4111", "ann denied it: card [card]"),
        ("staff", "ask for the password", "a person denied it: ask for the password"),
    ],
)
def test_the_reason_for_which_the_user_denies_a_call_is_checked(by, reason, told):
    @tool(approval=True)
    async def refund() -> str:
        return "receipt-7"

    app = App()
    model = ScriptedProvider(talkative)
    agent = app.add("desk", LLMAgent, model, tools=[refund], check_question=screen)

    async def main():
        handle = agent.options(user="ann").submit("well?")
        await asyncio.sleep(1)
        approvals = Approvals(app.tasks.store)
        approvals.deny(approvals.waiting()[0].id, by=by, reason=reason)
        await handle

    run(app, main)
    assert told in last_prompt(model)[-1].content


def test_given_texts_beyond_the_memory_reach_neither_the_check_nor_the_model():
    checked = []
    app, agent, model = desk(check_question=checked.append, memory={"messages": 2})
    history = [{"role": "user", "content": f"text {number}"} for number in range(500)]
    run(app, lambda: agent.options(history=history).ask("well?"))

    assert checked == ["well?", "text 498", "text 499"]
    gap, _, given, *_ = last_prompt(model)
    assert "left out" in gap.content
    assert given.content == "text 498\n\ntext 499"


@pytest.mark.soak_except(
    "False-check_question", "dict-check_answer", "raises-check_question", "no input-check_question"
)
@pytest.mark.parametrize("option", ["check_question", "check_answer"])
@pytest.mark.parametrize(
    ("check", "reason"),
    [
        (lambda _: False, "it returned False"),
        (lambda _: {"flagged": True}, "a dict for a text"),
        (lambda _: 1 / 0, "ZeroDivisionError"),
        (lambda _, customer: None, "no input 'customer'"),
    ],
    ids=["False", "dict", "raises", "no input"],
)
def test_a_check_that_breaks_lets_nothing_through(option, check, reason):
    app, agent, model = desk(**{option: check})

    async def main():
        handle = agent.submit("hello")
        return await outcome(handle), await items_of(handle)

    failed, items = run(app, main)
    assert f"{option} failed" in failed.reason
    assert reason in failed.reason
    assert not failed.raised(Blocked)
    assert text_in(items) == ""
    assert bool(model.asked) == (option == "check_answer")


@dataclass
class Offer:
    euros: int


def test_a_replaced_answer_has_to_fit_the_type():
    replacements = [Offer(5), "five"]
    app = App()
    model = ScriptedProvider(lambda _: '{"euros": 900}')
    agent = app.add("desk", LLMAgent, model, check_answer=lambda _: replacements.pop(0)).returning(Offer)

    assert run(app, lambda: agent.ask("How much?")) == Offer(5)
    with pytest.raises(TaskFailed, match="what check_answer has returned does not have the right form"):
        run(app, lambda: agent.ask("How much?"))


def test_a_reply_that_happens_to_be_json_is_checked_as_text():
    app = App()
    agent = app.add("desk", LLMAgent, ScriptedProvider(['["fine"]', '["SECRET"]']), check_answer=scrub)

    assert run(app, lambda: agent.ask("A list.")) == ["fine"]
    assert run(app, lambda: agent.ask("A list.")) == '["[hidden]"]'


@pytest.mark.quick
@pytest.mark.parametrize("kind", [LLMAgent, "llm"])
def test_computed_instructions_end_the_prompt(kind):
    def about(customer, question, tier="basic"):
        return f"{customer} ({tier}) asks {question}"

    app = App()
    model = ScriptedProvider(["Fine."])
    prompt = [about, "Be kind.", lambda: None]
    agent = app.add("desk", kind, provider=model, system_prompt=prompt, hidden=["customer"], check_question=screen)
    run(app, lambda: agent.ask("4111?", customer="c7"))

    system = model.asked[0].messages[0].content
    assert system.startswith("Be kind.\n")
    assert system.endswith("\n\nc7 (basic) asks [card]?")


def judged(store, judge_model, *, pause=0):
    app = App(store)
    judge = app.add("judge", LLMAgent, judge_model)

    async def review(answer):
        await judge.ask(answer)
        await asyncio.sleep(pause)

    return app, app.add("desk", LLMAgent, ScriptedProvider(lambda _: "Fine."), check_answer=review)


async def begun(handle):
    await asyncio.sleep(30)
    return handle.id


@pytest.mark.parametrize("judge_sec", [0, 200])
def test_a_deploy_inside_a_check_does_not_ask_its_judge_twice(judge_sec):
    store = MemoryStore()
    judge = ScriptedProvider(lambda _: asyncio.sleep(judge_sec, "ok"))
    app, agent = judged(store, judge, pause=1_000)
    task_id = run(app, lambda: begun(agent.submit("hello")))
    app, agent = judged(store, judge)

    assert run(app, lambda: outcome(agent.handle(task_id))) == "Fine."
    assert len(app.tasks.list_tasks()) == 2


def test_a_retry_asks_a_judge_that_has_failed_again():
    app, agent = judged(MemoryStore(), ScriptedProvider(['{"cannot": "down"}', '{"cannot": "down"}', "ok"]))

    assert run(app, lambda: agent.options(retries=2).ask("hello")) == "Fine."


def test_the_budget_and_the_cancel_of_a_task_reach_its_judge():
    judge = ScriptedProvider(lambda _: asyncio.sleep(1_000, "ok"))
    app, agent = judged(MemoryStore(), judge)

    async def main():
        assert "budget" in (await outcome(agent.options(budget={"requests": 1}).ask("hello"))).reason
        assert judge.asked == []
        agent.handle(await begun(agent.submit("hello"))).cancel()
        await asyncio.sleep(10)
        assert len(judge.asked) == 1
        assert all(task.state.is_final for task in app.tasks.list_tasks())

    run(app, main)


@pytest.mark.soak_except("True-True", "False-False", "False-True")
@pytest.mark.parametrize("hands_over", [False, True])
@pytest.mark.parametrize("adds", [True, False])
def test_a_deploy_adds_or_removes_the_functions_while_a_turn_waits(adds, hands_over):
    store = MemoryStore()
    paid = []

    @tool(approval=True)
    async def refund() -> None:
        paid.append(1)

    def deploy(has_functions):
        app = App(store)
        functions = {"system_prompt": lambda: "Today.", "check_question": screen, "check_answer": scrub}
        app.add("billing", LLMAgent, ScriptedProvider(talkative), tools=[refund])
        model = ScriptedProvider((lambda _: calls("transfer_to_billing")) if hands_over else talkative)
        options = functions if has_functions else {}
        agent = app.add("desk", LLMAgent, model, tools=[refund], handoffs=["billing"], **options)
        return app, agent.options(session="s")

    async def begin():
        await begun(agent.submit("hello"))
        approve_all(app)
        return await begun(agent.submit("again"))

    async def finish():
        approve_all(app)
        return await agent.handle(task_id)

    app, agent = deploy(not adds)
    task_id = run(app, begin)
    app, agent = deploy(adds)

    assert run(app, finish) == ("A [hidden]." if adds else "A SECRET.")
    assert paid == [1, 1]


def test_a_summary_replaces_the_older_half_and_outlasts_a_failure():
    app = App()
    scribe_model = ScriptedProvider(["first summary", '{"cannot": "down"}', "second summary"])
    scribe = app.add("scribe", LLMAgent, scribe_model)
    model = ScriptedProvider(lambda messages: f"a{messages[-1].content}")
    agent = app.add("desk", LLMAgent, model, memory={"messages": 8}, summarize=scribe.ask, hidden=["token"])

    async def main():
        for number in range(1, 10):
            assert await agent.options(session="s").ask(str(number), token="t0k3n") == f"a{number}"

    run(app, main)
    answers = [[message.content for message in request.messages[2::2]] for request in model.asked]
    assert answers[4:] == [
        ["a1", "a2", "a3", "a4"],
        ["first summary", "a4", "a5"],
        ["first summary", "a4", "a5", "a6"],
        ["Understood.", "first summary", "a5", "a6", "a7"],  # that a turn is left out
        ["Understood.", "second summary", "a7", "a8"],
    ]
    assert scribe_model.asked[0].messages[-1].content.startswith("user: 1\nassistant: a1\n\nuser: 2")
    assert "first summary" in last_words(scribe_model)
    assert "t0k3n" not in repr(scribe_model.asked)


async def test_an_agent_with_checks_ignores_messages(caplog):
    model = ScriptedProvider([])
    agent = LLMAgent(Identity.generate(), model, check_question=screen)
    message = Message(sender=Identity.generate().fingerprint, recipient=agent.id, payload={"text": "my password"})

    assert await agent.decide([message], []) == []
    assert model.asked == []
    assert "would bypass its checks" in caplog.text


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"check_answer": [scrub]}, "check_answer is a function"),
        ({"summarize": App().add("scribe", LLMAgent, "scripted")}, "`ask`"),
        ({"check_question": "screen"}, "module:name"),
        ({"system_prompt": ["Be kind.", 3]}, "not int"),
        ({"check_question": screen, "decisions": ["ClaimTask"]}, "remove it from decisions"),
        ({"summarize": str, "memory": {"messages": 2}}, "at least 4"),
        ({"memory": {"files": True}}, "give an int"),
        ({"memory": {"files": 10**9}}, "give at most"),
    ],
)
def test_what_cannot_be_applied_is_refused(options, error):
    with pytest.raises((TypeError, ValueError), match=error):
        LLMAgent(Identity.generate(), ScriptedProvider([]), **options)


def test_a_config_names_functions_in_its_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    source = "def about():\n    return 'Today.'\n\ndef shout(text):\n    return text.upper()\n"
    (tmp_path / "desk_functions.py").write_text(source)
    model = ScriptedProvider(["Fine."])
    table = {
        "use": "llm",
        "model": model,
        "system_prompt": ["Be kind.", {"function": "desk_functions:about"}],
        "check_answer": "desk_functions:shout",
    }
    app = App()
    build = partial(default_manager().build, "agent", table, config_folder=tmp_path)
    agent = app.add("desk", lambda identity: build(identity=identity))

    assert run(app, lambda: agent.ask("Hello.")) == "FINE."
    assert model.asked[0].messages[0].content.endswith("Today.")


@pytest.mark.parametrize(
    ("options", "may_give_up"),
    [
        ({"user": "ann", "session": "s"}, False),
        ({"user": "ann", "history": []}, False),
        ({"user": "ann"}, True),
        ({"session": "s"}, True),
    ],
)
def test_in_the_chat_of_a_user_the_model_is_not_told_to_fail_the_task(options, may_give_up):
    app = App()
    model = ScriptedProvider(lambda messages: messages[0].content)
    agent = app.add("desk", LLMAgent, model, "Be kind.")
    instructions = app.run(agent.options(**options).ask("Book a taxi."))
    assert ("cannot" in instructions) == may_give_up
