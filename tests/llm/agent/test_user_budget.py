"""A budget with `per` belongs to a user. Time is virtual."""

import asyncio
import logging
import time
from datetime import timedelta

import pytest

from converge.app import App, TaskFailed, tool
from converge.extensions.llm import Blocked, ChatMessage, LLMAgent, ScriptedProvider
from converge.inspection import Selector, StoreView
from converge.ops import Operator
from tests.llm.agent.chatting import calls, last_words, outcome, run

LIMIT_REACHED = "You have reached your limit for now. Please try again later."
PERIOD = 600


def shop(reply=lambda _: "Hello.", **options):
    app = App()
    model = ScriptedProvider(reply)
    return app, app.add("desk", LLMAgent, model, **options), model


def for_user(agent, user="ann", requests=2, per=PERIOD):
    return agent.options(user=user, budget={"requests": requests, "per": per})


async def next_period():
    await asyncio.sleep(PERIOD - time.time() % PERIOD + 1)


def limit_reached(per=PERIOD):
    end = time.gmtime((time.time() // per + 1) * per)
    return f"{LIMIT_REACHED} Your budget starts afresh on {time.strftime('%Y-%m-%d at %H:%M', end)} UTC."


async def assert_declined(app, asking):
    failed = await outcome(asking)
    assert (failed.reason, failed.raised(Blocked)) == (limit_reached(), True)
    view = StoreView(app.tasks.store)
    assert view.status(view.task(failed.task_id)) == "declined"
    assert view.why(view.task(failed.task_id)).text(view.now) == "Declined, because its user's budget is used up."
    assert view.needs() == []


@pytest.mark.quick
@pytest.mark.guarantee("A user's budget stops only")
def test_it_counts_for_one_user_over_all_sessions_and_agents_until_the_period_ends(caplog):
    app, desk, model = shop(concurrency=10)
    other = app.add("other", LLMAgent, model)

    async def main():
        await asyncio.sleep((PERIOD - 60 - time.time()) % PERIOD)  # a minute before a period ends
        assert await for_user(other, per=timedelta(minutes=10)).ask("Hi.") == "Hello."
        answers = await asyncio.gather(*(outcome(for_user(desk).options(session=name).ask("Hi.")) for name in "abcde"))
        assert answers.count("Hello.") == 1
        await assert_declined(app, for_user(desk).ask("Hi."))
        assert await for_user(desk, "bob").ask("Hi.") == "Hello."
        await asyncio.sleep(61)
        assert await for_user(desk).ask("Hi.") == "Hello."

    run(app, main)
    assert len(model.asked) == 4
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.quick
def test_it_holds_beside_the_budget_of_a_task_and_that_of_another_period():
    @tool
    async def look() -> str:
        return "nothing"

    app, desk, model = shop(lambda _: calls("look"), tools=[look], budget=None)
    ann = for_user(for_user(desk.options(budget={"requests": 2}), requests=3), requests=100, per=86_400)

    async def main():
        failed = await outcome(ann.ask("Look."))
        assert (failed.raised(Blocked), len(model.asked)) == (False, 2)
        assert (await outcome(ann.ask("Look."))).reason == limit_reached()
        assert len(model.asked) == 3

    run(app, main)


@pytest.mark.guarantee("A user's budget stops only")
@pytest.mark.parametrize("way", ["handoff", "agent as tool", "task as tool", "workflow as tool", "provider in a tool"])
def test_all_that_works_for_the_user_is_declined_and_nobody_is_alerted(way, caplog):
    app = App()
    inner = ScriptedProvider(lambda _: "Done.")
    billing = app.add("billing", LLMAgent, inner)

    async def ask_billing() -> str:
        """Ask."""
        return await billing.ask("Pay.")

    async def ask_model() -> str:
        """Ask."""
        return (await inner.complete([ChatMessage("user", "Pay.")])).text

    options, call = {
        "handoff": lambda: ({"handoffs": [billing]}, calls("transfer_to_billing")),
        "agent as tool": lambda: ({"tools": [billing]}, calls("billing", request="Pay.")),
        "task as tool": lambda: ({"tools": [app.task(retries=3)(ask_billing)]}, calls("ask_billing")),
        "workflow as tool": lambda: ({"tools": [app.workflow(ask_billing)]}, calls("ask_billing")),
        "provider in a tool": lambda: ({"tools": [tool(ask_model)]}, calls("ask_model")),
    }[way]()
    desk = app.add("desk", LLMAgent, ScriptedProvider(lambda _: call), **options)

    run(app, lambda: assert_declined(app, for_user(desk, requests=1).ask("Pay.")))
    assert inner.asked == []
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.parametrize("way", ["alone", pytest.param("handoff", marks=pytest.mark.soak), "agent as tool"])
def test_a_retry_spends_from_the_present_period_and_repeats_no_effect(way):
    app = App()
    paid = []

    @tool
    async def pay(invoice: int) -> str:
        """Pay."""
        paid.append(invoice)
        return "paid"

    def pay_three(messages):
        done = sum(message.role == "tool" for message in messages)
        return calls("pay", invoice=done) if done < 3 else "All paid."

    def after(call, **options):
        model = ScriptedProvider(lambda messages: messages[-1].content if messages[-1].role == "tool" else call)
        return app.add("desk", LLMAgent, model, **options)

    billing = app.add("billing", LLMAgent, ScriptedProvider(pay_three), tools=[pay])
    desk = {
        "alone": lambda: billing,
        "handoff": lambda: after(calls("transfer_to_billing"), handoffs=[billing]),
        "agent as tool": lambda: after(calls("billing", request="Pay."), tools=[billing]),
    }[way]()

    async def main():
        await next_period()
        handle = for_user(desk, requests=3).submit("Pay.")
        await assert_declined(app, handle)
        assert paid
        view = StoreView(app.tasks.store)
        assert view.retry_warning(view.task(handle.id)) is None, "it must not advise to start over"

        too_early = desk.handle(app.tasks.requeue(handle.id))
        await assert_declined(app, too_early)
        await next_period()
        assert "All paid." in await desk.handle(app.tasks.requeue(too_early.id))

    run(app, main)
    assert paid == [0, 1, 2]


def test_a_retry_counts_with_the_users_other_tasks_and_refills_no_budget_of_an_ancestor():
    app, desk, model = shop()
    ann = for_user(desk, requests=1)

    @app.task(budget={"requests": 1})
    async def ask_twice() -> None:
        bob = for_user(desk, "bob")
        await bob.ask("Hi.")
        await bob.ask("Hi.")

    async def main():
        await next_period()
        await ann.ask("Hi.")
        declined = await outcome(ann.ask("Hi."))
        await outcome(ask_twice.submit())
        (subtask,) = StoreView(app.tasks.store).select(Selector(user="bob", statuses=["failed"]))

        await next_period()
        assert await desk.handle(app.tasks.requeue(declined.task_id)) == "Hello."
        assert (await outcome(ann.ask("Hi."))).reason == limit_reached()
        assert "is used up (requests = 1)" in (await outcome(desk.handle(app.tasks.requeue(subtask.id)))).reason

    run(app, main)
    assert len(model.asked) == 3


def test_a_subclass_that_decides_itself_is_declined_too():
    class Own(LLMAgent):
        async def decide(self, messages, tasks):
            return await super().decide(messages, tasks)

    app = App()
    desk = for_user(app.add("desk", Own, ScriptedProvider(lambda _: "Hello.")), requests=1)

    async def main():
        await desk.ask("Hi.")
        await assert_declined(app, desk.ask("Hi."))

    run(app, main)


def test_a_subtask_can_lower_the_budget_but_neither_raise_nor_leave_it():
    app, desk, model = shop()

    @app.task(budget={"requests": 2})
    async def greedy() -> None:
        while True:
            await for_user(desk, requests=100).ask("Hi.")

    front = app.add("front", LLMAgent, ScriptedProvider(lambda _: calls("greedy")), tools=[greedy])

    async def main():
        assert "is used up (requests = 2)" in (await outcome(greedy.submit())).reason
        assert len(model.asked) == 2, "the budget of the task holds"
        assert (await outcome(for_user(front, requests=4).ask("Go."))).reason == limit_reached()
        assert len(model.asked) == 3

    run(app, main)


def test_agents_that_ask_each_other_still_stop_after_their_calls_in_a_row():
    app = App()
    model = ScriptedProvider(lambda messages: calls("transfer_to_" + messages[0].content[:4]))
    budget = {"calls_in_a_row": 5}
    ping = app.add("ping", LLMAgent, model, "pong", handoffs=["pong"], budget=budget)
    app.add("pong", LLMAgent, model, "ping", handoffs=["ping"], budget=budget)
    failed = run(app, lambda: outcome(for_user(ping, requests=100).ask("Hi.")))
    assert not failed.raised(Blocked)
    assert len(model.asked) <= 10


@pytest.mark.parametrize("way", ["agent", "provider"])
def test_a_judge_that_is_over_budget_has_not_blocked_a_text(way):
    verdicts = ScriptedProvider(lambda _: "fine")

    async def screen(question):
        await (judge.ask(question) if way == "agent" else verdicts.complete([ChatMessage("user", question)]))

    app, desk, model = shop(check_question=screen)
    judge = app.add("judge", LLMAgent, verdicts)
    history = [{"role": "user", "content": "First."}, {"role": "assistant", "content": "Second."}]

    async def main():
        handle = for_user(desk).options(history=history).submit("Third.")
        await assert_declined(app, handle)
        assert (len(verdicts.asked), model.asked) == (2, [])

    run(app, main)


def test_a_declined_turn_stays_in_its_session():
    app, desk, model = shop()
    chat = for_user(desk, requests=1).options(session="s")

    async def main():
        await chat.ask("First.")
        await assert_declined(app, chat.ask("Second."))
        await next_period()
        await chat.ask("Third.")

    run(app, main)
    assert "Second." in last_words(model)


def test_forgetting_the_user_does_not_reset_it_and_leaves_no_name():
    app, desk, _ = shop()
    ann = for_user(desk, "ann@example.com", requests=1)

    async def main():
        await ann.ask("Hi.")
        store = app.tasks.store
        Operator(store).forget(Selector(user="ann@example.com"))
        (key,) = store.list("budget:")
        assert "ann@" not in f"{key} {store.get(key)}"
        await assert_declined(app, ann.ask("Hi."))

    run(app, main)


def test_a_schedule_that_a_tool_sets_spends_from_the_period_of_each_run():
    @tool
    async def remind() -> str:
        clerk.schedule("often").set(PERIOD / 4, "Remind.")
        return "set"

    app, desk, _ = shop(lambda messages: "Set." if messages[-1].role == "tool" else calls("remind"), tools=[remind])
    reminders = ScriptedProvider(lambda _: "Reminded.")
    clerk = app.add("clerk", LLMAgent, reminders)

    async def main():
        await for_user(desk).ask("Remind me.")
        await next_period()
        await asyncio.sleep(PERIOD - 2)

    run(app, main)
    assert len(reminders.asked) == 2


def test_a_limit_on_money_needs_a_price():
    app, desk, _ = shop()
    with pytest.raises(TaskFailed, match="the task's user limits money, and the model has no known price") as failed:
        run(app, lambda: desk.options(user="ann", budget={"money": 1, "per": PERIOD}).ask("Hi."))
    assert not failed.value.raised(Blocked)


@pytest.mark.parametrize(
    ("budget", "problem"),
    [
        ({"per": PERIOD}, "a budget limits requests, tokens or money"),
        ({"request": 1, "per": PERIOD}, "a budget limits requests, tokens or money"),
        ({"requests": 0, "per": PERIOD}, "requests in a budget must be an int above 0"),
        ({"requests": 1, "per": 0}, "per in a budget must be at least 1 second"),
        ({"requests": 1, "per": "month", "of": "team"}, 'must be "user" or "tenant"'),
        ({"requests": 1, "of": "tenant"}, "the budget of a tenant needs a period"),
        ([], "the list of budgets is empty"),
        ([{"requests": 1, "per": per} for per in range(1, 2_001)], "at most 20 budgets that differ in per or of"),
        ([None], "a budget limits requests, tokens or money"),
        ({"requests": 1, "per": None}, 'unless it is "month", must be a finite number of seconds'),
        ({"requests": 1, "per": "day"}, 'unless it is "month", must be a finite number of seconds'),
        ({"requests": 1, "per": True}, 'unless it is "month", must be a finite number of seconds'),
    ],
)
def test_an_invalid_budget_is_refused(budget, problem):
    _, desk, _ = shop()
    with pytest.raises(ValueError, match=problem):
        desk.options(user="ann", budget=budget)


def test_it_is_refused_where_it_has_no_user_or_no_period():
    app, desk, _ = shop()
    budget = {"requests": 1, "per": PERIOD}
    with pytest.raises(ValueError, match=r"write options\(user=…, budget=…\)"):
        desk.options(budget=budget).submit("Hi.")
    with pytest.raises(ValueError, match=r"write options\(tenant=…, budget=…\)"):
        desk.options(user="ann", budget=budget | {"of": "tenant"}).submit("Hi.")
    with pytest.raises(ValueError, match="a budget with per belongs to a user"):
        app.task(budget=budget)(next_period)
    with pytest.raises((TypeError, ValueError), match="per"):
        app.add("other", LLMAgent, ScriptedProvider([]), budget=budget).agent(None)
