"""A failed call may be made again once something has changed, and then keeps its key."""

import asyncio
import json

import pytest

from converge.app import TaskFailed, current_call, tool
from converge.coordination.approvals import Approvals
from converge.extensions.llm import LLMAgent
from converge.testing.simulation import run_in_virtual_time
from tests.llm.long.rig import HANG, Deployment, Model, ask, call, calls, virtual

PAY = call("pay", euros=30)
LOG_IN = call("log_in")
LOOK = call("look")
REFUSED = "the same call has failed before"


class Bank:
    """`pay` pays, and then raises the next of `errors`, if any."""

    def __init__(self, *errors, read_only=False, **options):
        self.errors = list(errors)
        self.keys = []

        @tool(read_only=read_only, **options)
        async def pay(euros: int) -> str:
            self.keys.append(current_call().once_key)
            error = self.errors.pop(0) if self.errors else None
            if error is HANG:
                await asyncio.Future()
            if error is not None:
                raise error
            return "paid"

        @tool
        async def log_in(password: str = "right") -> str:
            if password != "right":
                raise PermissionError("wrong password")
            return "welcome"

        @tool(read_only=True)
        async def look() -> str:
            return "nothing new"

        self.tools = [pay, log_in, look]


@pytest.mark.guarantee("If a model repeats a")
def test_a_tool_that_pays_and_then_raises_is_repeated_under_one_key():
    bank = Bank(ConnectionError(), ConnectionError())
    model = Model(PAY, LOG_IN, PAY, LOG_IN, PAY)
    assert ask(model, bank.tools) == "Done."
    assert model.results[-1] == '"paid"'
    assert len(bank.keys) == 3
    assert len(set(bank.keys)) == 1


def test_after_its_success_the_same_call_is_a_new_one():
    bank = Bank(ConnectionError())
    ask(Model(PAY, LOG_IN, PAY, PAY), bank.tools)
    assert bank.keys[0] == bank.keys[1] != bank.keys[2]


@pytest.mark.soak_except("nothing-True", "a lookup-True", "a failure-False", "a read-False")
@pytest.mark.parametrize("long_tasks", [False, True])
@pytest.mark.parametrize(
    "between",
    [(), (LOOK,), (call("log_in", password="wrong"),), (call("read_result", result_id="r1.0"), LOOK)],
    ids=["nothing", "a lookup", "a failure", "a read"],
)
def test_only_the_success_of_an_effect_unlocks_an_effect(between, long_tasks):
    bank = Bank(ConnectionError())
    model = Model(PAY, *between, PAY)
    ask(model, bank.tools, long_tasks=long_tasks)
    assert len(bank.keys) == 1
    assert REFUSED in model.results[-1]


@pytest.mark.parametrize(("long_tasks", "tries"), [(False, 1), (True, 3)])
def test_a_lookup_gets_its_tries_again_after_any_success(long_tasks, tries):
    bank = Bank(*[TimeoutError()] * 9, read_only=True)
    model = Model(*[PAY] * (tries + 1), LOOK, *[PAY] * (tries + 1))
    ask(model, bank.tools, long_tasks=long_tasks)
    assert len(bank.keys) == 2 * tries
    assert sum(REFUSED in result for result in model.results) == 2


@pytest.mark.parametrize(("password", "runs"), [("right", 2), ("wrong", 1)])
def test_an_earlier_call_of_the_same_reply_unlocks_a_repeat_if_it_succeeds(password, runs):
    bank = Bank(ConnectionError())
    model = Model(PAY, calls(("log_in", {"password": password}), ("pay", {"euros": 30}), ("pay", {"euros": 30})))
    ask(model, bank.tools)
    assert bank.keys == bank.keys[:1] * runs
    assert [REFUSED in result for result in model.results[-2:]] == [runs == 1, True]


class ReadTimeout(Exception):  # as httpx names it
    pass


@pytest.mark.parametrize(
    ("error", "runs"), [(HANG, 1), (ReadTimeout("no answer"), 1), (AssertionError("test_timeout has failed"), 2)]
)
def test_a_call_that_may_still_be_running_is_not_repeated(error, runs):
    bank = Bank(error)
    ask(Model(PAY, LOG_IN, PAY), bank.tools)
    assert len(bank.keys) == runs


@pytest.mark.guarantee("If a model repeats a")
def test_a_repeat_counts_once_in_a_total():
    bank = Bank(ConnectionError())
    model = Model(PAY, LOG_IN, PAY, call("pay", euros=20), call("pay", euros=1))
    ask(model, bank.tools, options={"user": "ann", "may": {"pay": {"euros": {"total": 50}}, "log_in": {}}})
    assert model.results[2:4] == ['"paid"', '"paid"']
    assert "of which 0 is left" in model.results[4]


@pytest.mark.parametrize("answers", [["deny"], ["approve", "deny"]])
def test_a_repeat_asks_a_person_again_and_a_denied_call_is_never_repeated(answers):
    async def main():
        bank = Bank(ConnectionError(), approval=True)
        deployment = Deployment().add(Model(*[PAY, LOG_IN] * len(answers), PAY), bank.tools)
        approvals = Approvals(deployment.app.tasks.store)
        asking = asyncio.create_task(deployment.ask())
        for answer in answers:
            while not approvals.waiting():  # noqa: ASYNC110  # virtual time
                await asyncio.sleep(1)
            getattr(approvals, answer)(approvals.waiting()[0].id, by="staff")
        assert await asking == "Done."
        assert len(bank.keys) == answers.count("approve")
        assert REFUSED in deployment.model.results[-1]

    run_in_virtual_time(main())


@virtual
async def test_an_agent_that_has_failed_is_not_asked_again():
    deployment = Deployment()
    clerk = Model(json.dumps({"cannot": "no"}))
    tools = [deployment.app.add("clerk", LLMAgent, clerk), *Bank().tools]
    model = Model(call("clerk", request="Pay."), LOG_IN, call("clerk", request="Pay."))
    await deployment.add(model, tools).ask()
    assert len(clerk.prompts) == 1
    assert REFUSED in model.results[-1]


@virtual
async def test_a_retry_of_a_task_that_was_given_up_keeps_the_key_too():
    bank = Bank(ConnectionError())
    deployment = Deployment().add(Model(*[PAY] * 8), bank.tools)
    assert isinstance(await deployment.ask(), TaskFailed)
    assert await deployment.resume(deployment.app.tasks.requeue(deployment.handle.id)) == "Done."
    assert bank.keys == bank.keys[:1] * 2


@pytest.mark.parametrize("was_long", [False, True])
def test_a_replay_follows_the_record_whatever_the_options_and_tools_are_now(was_long):
    async def main():
        before = Bank(ConnectionError(), read_only=was_long)
        model = Model(PAY, PAY, HANG)
        deployment = Deployment().add(model, before.tools, long_tasks=was_long)
        await deployment.ask()
        after = Bank(read_only=not was_long)
        assert await deployment.deploy(Model(), after.tools, long_tasks=not was_long).resume() == "Done."
        assert (len(before.keys), after.keys) == (2 if was_long else 1, [])
        assert deployment.model.results == model.results

    run_in_virtual_time(main())
