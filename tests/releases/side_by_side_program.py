"""The app and the scenarios of test_side_by_side.py. Both releases run this file, so it uses only what both have.

As a script, it is the app's client. Each wait ends after PATIENCE seconds:

    python jobs.py PATIENCE begin|take_over|check ROUND [SCENARIO ...]
    python jobs.py PATIENCE wait_for_workers SIDE ...
"""

import asyncio
import json
import os
import re
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from converge.app import App, Member, TaskFailed, current_call, receive, tool
from converge.core.task import TaskState
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.inspection import StoreView

SIDE = os.environ["SIDE"]  # "old" or "new"
IS_SINCE_0_5 = find_spec("converge.chat") is not None
IS_SINCE_0_7 = find_spec("converge.outbox") is not None
IS_SINCE_0_8 = find_spec("converge.adapters") is not None
SHARED = Path(os.environ["SHARED_FOLDER"])  # the only files that both sides see
SCENARIOS = {}
app = App()
if IS_SINCE_0_5:
    from converge.app import answer, set_state


def do(name, effect):
    """Note an effect on the world, for the scenario with this `name`."""
    with (SHARED / f"{name}.effects").open("a", encoding="utf-8") as file:
        # Not `SIDE`: a backtest takes a function for changed if a constant that it reads has another value.
        file.write(json.dumps([effect, os.environ["SIDE"]]) + "\n")


def is_handed_over(name):
    round_name, _, _ = name.partition(".")
    return (SHARED / f"{round_name}.handed-over").exists()


async def hang_until_the_handover(name):
    do(name, "hang")
    while not is_handed_over(name):  # noqa: ASYNC110  # another process makes the file
        await asyncio.sleep(0.05)


class Scenario:
    """Work that one release begins and the other takes over. Each method runs in a process of its own."""

    def __init_subclass__(cls):
        SCENARIOS[cls.__name__] = cls

    def __init__(self, round_name, patience):
        self.name = f"{round_name}.{type(self).__name__}"
        self.patience = patience
        self._effects = SHARED / f"{self.name}.effects"
        self._effects.touch()

    def begin(self):
        """Under the first release: leave the work half done, and return the id of its task."""
        raise NotImplementedError

    def take_over(self, task_id):
        """Under the second release: bring the work to its end."""
        raise NotImplementedError

    def check(self, task_id):
        """Under each release: assert the outcome, and all effects."""
        raise NotImplementedError

    def effects(self):
        lines = self._effects.read_text("utf-8").splitlines()
        return [effect for effect, _side in map(json.loads, lines)]

    def expect_effects(self, *expected):
        """A hang is left out, since an interrupted call is meant to run again."""
        expect([effect for effect in self.effects() if effect != "hang"], list(expected))

    def wait_until(self, what, condition):
        deadline = time.monotonic() + self.patience
        while not condition():
            assert time.monotonic() < deadline, f"timed out waiting for {what}; the effects are {self.effects()}"
            time.sleep(0.05)

    def wait_for_effect(self, effect):
        self.wait_until(f"the effect {effect!r}", lambda: effect in self.effects())

    def wait_until_parked(self, task_id):
        self.wait_until(f"task {task_id} to park", lambda: why(task_id) == "parked")

    def wait_for_end(self, task_id):
        app.tasks.wait(task_id, self.patience)

    def wait_for_cleanup(self, task_id):
        cleanup_id = f"{task_id}~cleanup"
        self.wait_for_end(task_id)
        self.wait_until("the cleanup to be submitted", lambda: app.tasks.get_task(cleanup_id))
        expect(app.tasks.wait(cleanup_id, self.patience).state, TaskState.COMPLETED)


def expect(found, expected):
    assert found == expected, f"expected {expected!r}, found {found!r}"


def why(task_id):
    view = StoreView(app.tasks.store)
    return view.why(view.task(task_id)).code


def failure_of(handle):
    try:
        result = handle.result(0)
    except TaskFailed as failure:
        return failure
    raise AssertionError(f"the task has not failed, but returned {result!r}")


# Workflows


@app.step
async def refund(name: str, result: str | None) -> None:
    do(name, f"refund {result}")


@app.step(compensate=refund)
async def pay(name: str) -> str:
    do(name, "pay")
    return "receipt"


@app.step
async def ship(name: str, how: str) -> None:
    if how == "slowly":
        await hang_until_the_handover(name)
    if how == "by a broken van" and not (SHARED / f"{name}.repaired").exists():
        raise ConnectionError("the van is broken")
    do(name, "ship")


@app.workflow
async def order(name: str) -> str:
    receipt = await pay(name)
    await ship(name, await receive("ship", str))
    return receipt


def begin_order(scenario, **options):
    """Return the handle of an order that has paid, and waits for its event."""
    handle = order.options(**options).submit(scenario.name)
    scenario.wait_until_parked(handle.id)
    return handle


def repair_and_retry(scenario, task_id):
    (SHARED / f"{scenario.name}.repaired").touch()
    scenario.wait_for_end(app.tasks.requeue(task_id))


class Resumed(Scenario):
    def begin(self):
        return begin_order(self).id

    def take_over(self, task_id):
        order.handle(task_id).send("ship", "at once")
        self.wait_for_end(task_id)

    def check(self, task_id):
        expect(order.handle(task_id).result(0), "receipt")
        self.expect_effects("pay", "ship")


class InterruptedInAStep(Scenario):
    def begin(self):
        handle = begin_order(self)
        handle.send("ship", "slowly")
        self.wait_for_effect("hang")
        return handle.id

    def take_over(self, task_id):
        self.wait_for_end(task_id)

    def check(self, task_id):
        expect(order.handle(task_id).result(0), "receipt")
        self.expect_effects("pay", "ship")


@app.workflow
async def supplier() -> str:
    return await receive("order", str) + await receive("deliver", str)


@app.workflow
async def buyer(name: str, supplier_id: str) -> str:
    other = supplier.handle(supplier_id)
    await set_state("buying")
    await other.send("order", "tea")
    await pay(name)
    goods = await other
    await ship(name, other.status().value)
    return goods


class AwaitingAnotherTask(Scenario):
    def supplier(self):
        return supplier.options(key=self.name).submit()

    def begin(self):
        handle = buyer.submit(self.name, self.supplier().id)
        self.wait_for_effect("pay")
        self.wait_until_parked(handle.id)
        return handle.id

    def take_over(self, task_id):
        self.supplier().send("deliver", "!")
        self.wait_for_end(task_id)

    def check(self, task_id):
        expect(buyer.handle(task_id).result(0), "tea!")
        self.expect_effects("pay", "ship")


@app.workflow
async def subscriber(name: str) -> None:
    await ship(name, "by a broken van")
    await ship(name, f"to {current_call().task_id}")
    await receive("end")


class Cancelled(Scenario):
    def begin(self):
        return begin_order(self).id

    def take_over(self, task_id):
        order.handle(task_id).cancel()
        self.wait_for_cleanup(task_id)

    def check(self, task_id):
        expect(failure_of(order.handle(task_id)).state, TaskState.CANCELLED)
        self.expect_effects("pay", "refund receipt")


class TimedOut(Scenario):
    def begin(self):
        return begin_order(self, deadline=15).id  # the first worker has to be gone by then, on a busy machine too

    def take_over(self, task_id):
        self.wait_for_cleanup(task_id)

    def check(self, task_id):
        assert failure_of(order.handle(task_id)).raised(TimeoutError)
        self.expect_effects("pay", "refund receipt")


class FailedAfterTheHandover(Scenario):
    def begin(self):
        return begin_order(self).id

    def take_over(self, task_id):
        order.handle(task_id).send("ship", "by a broken van")
        self.wait_for_cleanup(task_id)
        repair_and_retry(self, task_id)

    def check(self, task_id):
        assert failure_of(order.handle(task_id)).raised(ConnectionError)
        expect(order.handle(f"{task_id}~2").result(0), "receipt")
        self.expect_effects("pay", "refund receipt", "pay", "ship")


class FailedBeforeTheHandover(FailedAfterTheHandover):
    def begin(self):
        handle = begin_order(self)
        handle.send("ship", "by a broken van")
        self.wait_for_cleanup(handle.id)
        return handle.id

    def take_over(self, task_id):
        repair_and_retry(self, task_id)


@app.step
async def pay_out(name: str, euros: int) -> None:
    do(name, f"{euros} for {current_call().user}")


@app.workflow
async def wallet(name: str) -> None:
    async def withdraw(euros: int) -> str:
        try:
            await pay_out(name, euros)
        except TaskFailed:
            return "refused"
        await set_state(euros)
        return "paid"

    for _ in range(3):
        await answer("withdraw", withdraw)


class AskedUnderAGrant(Scenario):
    """A total counts what was paid before the handover."""

    def withdraw(self, task_id, euros):
        return asyncio.run(wallet.handle(task_id).ask("withdraw", euros))

    def begin(self):
        handle = wallet.options(user=self.name, may={"pay_out": {"euros": {"total": 80}}}).submit(self.name)
        expect(self.withdraw(handle.id, 50), "paid")
        return handle.id

    def take_over(self, task_id):
        expect([self.withdraw(task_id, euros) for euros in (31, 30)], ["refused", "paid"])
        self.wait_for_end(task_id)

    def check(self, task_id):
        expect(wallet.handle(task_id).state(), 30)
        self.expect_effects(f"50 for {self.name}", f"30 for {self.name}")


# A vote


class Director(Member):
    async def vote(self, question, options):
        if self.name == "bob":
            await hang_until_the_handover(question)
        do(question, f"{self.name} votes")
        return "yes"


board = app.pool("board", governance="democratic")
board.add(app.add("ann", Director))
board.add(app.add("bob", Director))


@app.workflow
async def meeting(name: str) -> tuple[str | None, dict]:
    ballot = await board.ballot(name, ["yes", "no"], timeout=3600)
    return ballot.option, ballot.votes


class Vote(Scenario):
    """One member votes before the handover, and the other after it."""

    def voters(self):
        polls = StoreView(app.tasks.store).describe_polls("board")
        answers = [answer for poll in polls if poll["question"] == self.name for answer in poll["answers"]]
        return [answer["name"] for answer in answers if answer["state"] == "voted"]

    def begin(self):
        handle = meeting.submit(self.name)
        self.wait_for_effect("hang")
        self.wait_until("the first vote to be stored", self.voters)
        return handle.id

    def take_over(self, task_id):
        self.wait_for_end(task_id)

    def check(self, task_id):
        expect(meeting.handle(task_id).result(0), ("yes", {"ann": "yes", "bob": "yes"}))
        self.expect_effects("ann votes", "bob votes")


# A chat


async def model(messages):
    """A turn is `<NAME word>`. Note the words of all turns and answers, and answer with the last one in capitals."""
    text = " ".join(message.content for message in messages if message.role != "system")
    name, turn = re.findall(r"<(\S+) (\w+)>", text)[-1]
    if turn == "east":
        await hang_until_the_handover(name)
    heard = re.findall(r"<\S+ (\w+)>", text)
    do(name, "model reads " + " ".join(heard))
    return f"<{name} {turn.upper()}>"


guide = app.add("guide", LLMAgent, ScriptedProvider(model), concurrency=4)


class Chat(Scenario):
    """One turn has ended before the handover, one is interrupted by it, and one comes after it."""

    def say(self, word):
        return guide.options(session=self.name).submit(f"<{self.name} {word}>")

    def begin(self):
        self.say("north").result(self.patience)
        handle = self.say("east")
        self.wait_for_effect("hang")
        return handle.id

    def take_over(self, task_id):
        self.say("south").result(self.patience)

    def check(self, task_id):
        expect(guide.handle(task_id).result(0), f"<{self.name} EAST>")
        self.expect_effects(
            "model reads north",
            "model reads north NORTH east",
            "model reads north NORTH east EAST south",
        )


@tool
async def book(name: str, leg: int) -> None:
    if leg == 1:
        await hang_until_the_handover(name)
    do(name, f"book {leg}")


async def booking_model(messages):
    """Book two legs of the trip `<NAME>`, one after the other."""
    request = next(message.content for message in messages if message.role == "user")
    name = re.search(r"<(\S+)>", request)[1]
    booked = sum(message.role == "tool" for message in messages)
    do(name, f"model sees {booked}")
    if booked == 2:
        return "booked"
    return Reply("", (ToolCall(f"call{booked}", "book", {"name": name, "leg": booked}),), finish="tool_calls")


booker = app.add("booker", LLMAgent, ScriptedProvider(booking_model), tools=[book], concurrency=4)


class TurnWithTools(Scenario):
    """The handover interrupts the second tool call. The recorded replies and the first result are replayed."""

    def begin(self):
        handle = booker.submit(f"<{self.name}>")
        self.wait_for_effect("hang")
        return handle.id

    def take_over(self, task_id):
        self.wait_for_end(task_id)

    def check(self, task_id):
        expect(booker.handle(task_id).result(0), "booked")
        self.expect_effects("model sees 0", "book 0", "model sees 1", "book 1", "model sees 2")


def transfer(messages):
    return Reply("", (ToolCall("1", "transfer_to_booker", {}),), finish="tool_calls")


KEEP_FILES = {"memory": {"files": 1_000}} if IS_SINCE_0_5 else {}
reception = app.add("reception", LLMAgent, ScriptedProvider(transfer), handoffs=[booker], concurrency=4, **KEEP_FILES)


class Handoff(TurnWithTools):
    """The same turn behind a handoff, with a file. Each reader gets the answer once, and only the types of 0.4."""

    def begin(self):
        handle = reception.options(session=self.name).submit(f"<{self.name}>", file=b"%PDF-1.4 a passport")
        self.wait_for_effect("hang")
        return handle.id

    def check(self, task_id):
        handle = reception.handle(task_id)
        numbered = list(handle.stream())
        items = [item for _, item in numbered]
        expect({item["type"] for item in items}, {"turn", "text", "tool_call", "tool_result"})
        expect([item["text"] for item in items if item["type"] == "text"], ["booked"])
        expect(
            [item["type"] for item in items if item.get("name") == "transfer_to_booker"], ["tool_call", "tool_result"]
        )
        expect(list(handle.stream(after=len(items) - 1)), numbered[-1:])
        self.expect_effects("model sees 0", "book 0", "model sees 1", "book 1", "model sees 2")


# The client


@app.task
async def which_side() -> str:
    await asyncio.sleep(0.05)  # so that one worker does not finish a whole batch before the other looks
    return SIDE


def wait_for_workers(sides, patience):
    """Submit tasks until the worker of each of these sides has done one."""
    deadline = time.monotonic() + patience
    missing = set(sides)
    while missing:
        assert time.monotonic() < deadline, f"timed out waiting for work from the worker of {missing}"
        handles = [which_side.submit() for _ in range(10)]
        missing -= {handle.result(patience) for handle in handles}


def run_phase(phase, scenario):
    """Return whether the phase has passed."""
    id_file = SHARED / f"{scenario.name}.id"
    try:
        if phase == "begin":
            id_file.write_text(scenario.begin())
        else:
            getattr(scenario, phase)(id_file.read_text())
    except Exception:
        sys.stderr.write(f"{scenario.name} has failed in {phase}:\n{traceback.format_exc()}")
        return False
    return True


def main(patience, command, *arguments):
    if command == "wait_for_workers":
        wait_for_workers(arguments, float(patience))
        return
    round_name, *chosen = arguments
    scenarios = [SCENARIOS[name](round_name, float(patience)) for name in chosen or SCENARIOS]
    # All at once, so that their waits overlap, and a further scenario adds no time.
    with ThreadPoolExecutor(len(scenarios)) as threads:
        passed = list(threads.map(partial(run_phase, command), scenarios))
    sys.exit(0 if all(passed) else 1)


if __name__ == "__main__":
    main(*sys.argv[1:])
