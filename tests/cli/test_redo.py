"""`converge retry ID --redo STEP`: what runs anew, what is kept, what it asks, and what it refuses."""

import asyncio
import gc
import io
import json
import os
import subprocess
import sys
import time

import pytest

from converge.app._options import with_options
from converge.coordination._redo import Redo
from converge.coordination._tasks.ends.retries import Retries
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import Selector, StoreView
from tests.core.app.workflows.durable_programs import MODULE, program
from tests.core.app.workflows.workflow_shop import BOOKING, WorkflowShop

slow = pytest.mark.slow

# Each effect returns its number, so a call that runs anew has another result.
QUOTE = """
@app.step
async def quote(what: object = "") -> int: return await world.do("quote", what)
@app.step
async def check(price: object) -> None:
    await world.do("check", price)
    if world.flag: raise ValueError("a bad price")
"""
ORDER = "await ship('a')\nprice = await quote()\nawait mail('a')\nawait pay(price)\nawait check(price)\nreturn price"
FIRST_RUN = "ship:a quote mail:a pay:2 check:2"
LATER = "These came later, and run AGAIN if their arguments change: "
CHECK = "check (unfinished, but it may have acted)"


class Desk(WorkflowShop):
    """A shop on an SQLite file, with the command. Its first task is A7."""

    def __init__(self, folder, store, converge):
        super().__init__(folder)
        self.store, self.converge = store, converge

    def begin(self, body, definitions="", **options):
        """Submit a workflow, and work until it has failed or waits."""
        self.deploy(program(f"{QUOTE}{definitions}\n---\n{body}", options="on_restart='carry'"))
        task = self.module.job._task({})
        task.id = "A7"
        self.tasks.submit(with_options(task, options))
        return self.settle()

    def settle(self):
        """Work until each open task waits for a person or for other code. Return the effects of that time."""

        def is_busy():
            view = StoreView(self.store)
            reasons = [view.why(task) for task in view.select(Selector()) if task.is_open]
            return any(reason.code not in ("parked", "misfit", "approval") for reason in reasons)

        async def work():
            deadline = time.monotonic() + 60
            async with self.module.app.workers():
                while is_busy():
                    assert time.monotonic() < deadline, self.converge("tasks").out
                    await asyncio.sleep(0.02)
                self.tasks._dependents.settle([task.id for task in self.tasks.list_tasks()])
                return is_busy()  # a cleanup may have followed

        before = len(self.world.labels)
        while asyncio.run(work()):
            pass
        return " ".join(self.world.labels[before:])

    def redo(self, *steps, task_id="A7", options=("--yes",)):
        return self.converge("retry", task_id, *(f"--redo={step}" for step in steps), *options)

    def repair(self, *steps, task_id="A7", options=("--yes",)):
        """Redo the steps, let `check` pass, and return the effects of the retry, which has to complete."""
        done = self.redo(*steps, task_id=task_id, options=options)
        assert done.code == 0, done.err
        self.told = done.err
        return self.complete(done.out.strip())

    def complete(self, task_id):
        self.world.flag = False
        effects = self.settle()
        task = self.tasks.get_task(task_id)
        assert task.state.value == "completed", task.error
        return effects

    def refusal(self, *steps, code=1, **more):
        """Return what the command says, which must change nothing."""
        before = self.records()
        done = self.redo(*steps, **more)
        assert (done.code, done.out) == (code, ""), done.err
        assert self.records() == before
        return done.err


@pytest.fixture
def desk(tmp_path, converge, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:shop.db")
    with SQLiteStore(tmp_path / "shop.db") as store:
        yield Desk(tmp_path, store, converge)
    sys.modules.pop(MODULE, None)


class Terminal(io.StringIO):
    def isatty(self):
        return True


# -- what runs anew


def test_a_program_can_plan_a_redo_and_then_make_it(desk):
    desk.begin(ORDER)
    before = desk.records()
    assert desk.tasks.plan_redo("A7", ["quote"]) == ["mail", "pay", CHECK]
    with pytest.raises(ValueError, match="name at least one step"):
        desk.tasks.plan_redo("A7", [])
    with pytest.raises(TypeError, match=r"are a list; write \['quote'\]"):
        desk.tasks.requeue("A7", redo="quote")
    with pytest.raises(ValueError, match=r"starts over \(fresh\) or runs some steps anew"):
        desk.tasks.requeue("A7", redo=["quote"], fresh=True)
    assert desk.records() == before
    assert desk.complete(desk.tasks.requeue("A7", redo=["quote"])) == "quote pay:6 check:6"


@pytest.mark.quick
def test_the_named_step_runs_anew_and_so_do_the_later_calls_whose_arguments_change(desk):
    assert desk.begin(ORDER) == FIRST_RUN
    done = desk.redo("quote", options=("--yes", "--reason", "a stale price"))
    assert (done.code, done.out, done.err) == (0, "A7~2\n", f"{LATER}mail, pay, {CHECK}.\n")
    assert desk.complete("A7~2") == "quote pay:6 check:6"
    assert len(desk.world.keys_of("quote")) == 2
    assert "A7" not in desk.converge("tasks", "--failed").out
    entry = json.loads(desk.converge("audit", "--json").out)[0]
    assert (entry["action"], entry["target"], entry["count"]) == ("retry", "A7 --redo quote", 1)
    assert entry["reason"] == "a stale price"


@slow
def test_a_number_names_one_of_several_calls_and_the_option_may_be_repeated(desk):
    desk.begin("prices = [await quote(item) for item in 'abc']\nawait check(await pay(prices[0]))\nreturn 1")
    assert "from quote:1 for the first to quote:3 for the last" in desk.refusal("quote")
    assert "it has called quote 3 times" in desk.refusal("quote:4")
    assert "it has called quote 3 times" in desk.refusal("quote:0")
    assert "it has called pay once; write --redo pay" in desk.refusal("pay:2")
    assert "name one of these: quote, pay, check. Did you mean 'quote'?" in desk.refusal("pay", "qoute")
    assert desk.repair("quote:2", "pay", "quote:2") == "quote:b pay:1 check:7"
    assert desk.told == f"{LATER}quote, {CHECK}.\n"
    assert "A7 --redo quote:2 --redo pay" in desk.converge("audit").out


@slow
def test_a_subtask_is_a_new_task(desk):
    desk.begin("await ship()\nawait check(await child.submit('a'))\nreturn 1")
    assert desk.repair("child") == "child:a check:4"
    assert len(desk.world.keys_of("child:a")) == 2
    children = [task for task in desk.tasks.list_tasks() if task.required_capabilities == ["child"]]
    assert len({task.id.partition("~")[0] for task in children}) == 2


ASKED = {
    "a function": "@app.agent\nasync def clerk(what: str) -> int: return await world.do('clerk', what, has_key=False)",
    "a model": """
from converge.extensions.llm import LLMAgent, ScriptedProvider
def reply(messages):
    world.labels.append("clerk:a"), world.keys.append(None)
    return str(len(world.labels))
clerk = app.add("clerk", LLMAgent, ScriptedProvider(reply))
""",
}


@slow
@pytest.mark.parametrize("agent", ASKED.values(), ids=ASKED)
def test_an_agent_is_asked_again(desk, agent):
    desk.begin("await ship()\nawait check(await clerk.ask('a'))\nreturn 1", agent)
    assert desk.repair("clerk") == "clerk:a check:4"


@slow
def test_in_a_gather_the_other_branches_keep_their_results(desk):
    branch = "async def buy(item):\n    return await pay(f'{item}={await quote(item)}')"
    desk.world.seconds = {"quote:a": 0.05}
    desk.begin("await gather(*map(buy, 'abc'))\nawait check(0)\nreturn 1", branch)
    assert desk.repair("quote:2") == "quote:b pay:b=8 check:0"
    assert desk.told == f"{LATER}quote, pay (3 calls), {CHECK}.\n"


@slow
def test_after_a_deploy_one_of_the_steps_that_were_gathered_runs_anew(desk):
    body = "await check(await gather(quote('a'), quote('b'), quote('c')))\nreturn 1"
    desk.begin(body)
    desk.deploy(program(f"{QUOTE}\n---\n{body} + 1"))
    assert desk.repair("quote:2") == "quote:b check:[1, 5, 3]"
    gc.collect()  # a call that the worker's check of the new code has left unawaited would warn


@slow
def test_a_retry_that_fails_again_can_redo_the_same_step(desk):
    desk.begin("first = await quote('a')\nawait quote('b')\nawait check(await pay(first))\nreturn 1")
    desk.redo("quote:1")
    assert desk.settle() == "quote:a pay:5 check:6"
    assert "already retried without success; run `converge retry --redo quote:1 A7~2`" in desk.refusal("quote:1")
    assert desk.repair("quote:1", task_id="A7~2") == "quote:a pay:8 check:9"
    assert len(desk.world.keys_of("quote:a")) == 3


@slow
def test_a_name_means_the_call_of_the_last_run(desk):
    desk.begin(ORDER)
    desk.redo("quote")
    assert desk.settle() == "quote pay:6 check:6"
    assert desk.repair("pay", task_id="A7~2") == "pay:6 check:6"


@slow
def test_a_step_whose_failure_was_caught_runs_anew(desk):
    desk.world.failures["quote"] = 1
    desk.begin("try: price = await quote()\nexcept TaskFailed: price = 0\nawait check(await pay(price))\nreturn 1")
    assert desk.repair("quote") == "quote pay:4 check:5"


@slow
def test_a_cancelled_workflow_is_taken_after_its_cleanup(desk):
    body = "try:\n    await pay(await quote())\n    await receive('go')\nfinally:\n    await mail()\nreturn 1"
    assert desk.begin(body) == "quote pay:1"
    assert "is pending, and --redo takes a failed or cancelled workflow; cancel it first" in desk.refusal("quote")
    desk.converge("cancel", "A7")
    assert "A7~cleanup is still cleaning up; retry when it has ended" in desk.refusal("quote")
    assert desk.settle() == "mail"
    assert desk.redo("quote").err.endswith(f"{LATER}pay, mail.\n")
    desk.converge("event", "A7", "go")
    assert desk.complete("A7~2") == "quote pay:4 mail", "the new payment has a `finally` of its own"


@slow
def test_after_a_restart_only_the_calls_since_then_can_be_named(desk):
    desk.begin("if not turn:\n    await ship()\n    await restart(1)\nawait check(await quote())\nreturn 1")
    assert "no such call since its last restart(); name one of these: quote, check." in desk.refusal("ship")
    assert desk.repair("quote") == "quote check:4"


@slow
def test_compensated_calls_are_made_again_as_in_any_retry(desk):
    body = "await book('a')\nprice = await quote()\nawait book('b')\nawait mail()\nawait check(price)\nreturn 1"
    assert desk.begin(body, BOOKING) == "book:a quote book:b mail check:2 back:b=3 back:a=1"
    assert desk.repair("quote") == "book:a quote book:b check:9"
    assert desk.told == f"{LATER}mail, {CHECK}.\n"


@slow
def test_a_call_that_was_compensated_may_be_named(desk):
    desk.begin("await check(await book('a'))\nreturn 1", BOOKING)
    assert desk.repair("book") == "book:a check:4"


REFUNDING = """\
price = await quote()
await pay(price)
try: await check(price)
except TaskFailed:
    await refund(price)
    raise
return 1
"""


@slow
@pytest.mark.parametrize(
    ("step", "effects", "later"),
    [("quote", "quote pay:5 check:5", f"pay, {CHECK}, refund"), ("pay", "pay:1 check:1", f"{CHECK}, refund")],
    ids=["quote", "pay"],
)
def test_a_call_that_the_workflow_has_refunded_is_made_again_once(desk, step, effects, later):
    assert desk.begin(REFUNDING) == "quote pay:1 check:1 refund:1"
    assert desk.repair(step) == effects
    assert desk.told == f"{LATER}{later}.\n"


PART = "@app.workflow\nasync def part(price: int) -> None:\n    await pay(price)\n    await check(await mail())"
WITH_PART = "await part.submit(await quote())\nreturn 1"


def id_of(desk, name):
    (task,) = [task for task in desk.tasks.list_tasks() if task.required_capabilities == [name]]
    return task.id


@slow
@pytest.mark.parametrize(("step", "effects"), [("part", "pay:1 mail check:6"), ("quote", "quote pay:5 mail check:7")])
def test_a_failed_child_starts_over_if_it_is_named_or_its_arguments_change(desk, step, effects):
    assert desk.begin(WITH_PART, PART) == "quote pay:1 mail check:3"
    assert "name one of these: quote, part." in desk.refusal("mail")
    assert desk.repair(step) == effects
    assert ("part (unfinished, but it may have acted)" in desk.told) == (step == "quote")


@slow
def test_a_step_of_a_failed_child_is_redone_there_and_its_parent_takes_the_result(desk):
    desk.begin(WITH_PART, PART)
    assert desk.repair("mail", task_id=id_of(desk, "part")) == "mail check:5"
    assert desk.converge("retry", "A7").out == "A7~2\n"
    assert desk.complete("A7~2") == ""


@slow
def test_a_child_whose_parent_takes_it_back_is_not_retried_alone(desk):
    back = "@app.step\nasync def back(price: int) -> None: ...\n"
    desk.begin(WITH_PART, back + PART.replace("@app.workflow", "@app.workflow(compensate=back)"))
    child_id = id_of(desk, "part")
    assert "cannot be retried alone, as task A7 has a step that undoes it" in desk.refusal("mail", task_id=child_id)


@slow
def test_a_subtask_that_still_runs_is_not_doubled(desk):
    waiting = "@app.workflow\nasync def part() -> None: await receive('never')"
    desk.begin("await part.options(detached=True).submit().stored()\nawait check(0)\nreturn 1", waiting)
    assert "has not ended; retry when it has" in desk.refusal("part")


@slow
def test_events_to_other_tasks_are_listed(desk):
    body = "other = await part.options(detached=True).submit().stored()\n"
    body += "await other.send('price', await quote())\nraise ValueError\nreturn 1"
    desk.begin(body, "@app.workflow\nasync def part() -> None: await receive('never')")
    assert desk.redo("quote").err == f"{LATER}what it has sent to other tasks.\n"


# -- the question


def test_without_a_terminal_it_needs_yes(desk):
    desk.begin(ORDER)
    told = desk.refusal("quote", options=(), code=2)
    assert told == f"{LATER}mail, pay, {CHECK}.\nError: nothing was changed; add --yes to go ahead without a terminal\n"


@slow
def test_it_needs_yes_even_if_no_later_effect_stands(desk):
    desk.begin("if await quote() == 1: raise ValueError\nreturn 1")
    assert desk.refusal("quote", options=(), code=2).startswith("No later effect stands.\nError: nothing was changed")
    assert desk.repair("quote") == "quote"


@slow
@pytest.mark.parametrize("answer", ["n\n", "\n", ""])
def test_any_answer_but_yes_changes_nothing(desk, monkeypatch, answer):
    desk.begin(ORDER)
    monkeypatch.setattr(sys, "stdin", Terminal(answer))
    assert "Go on? [y/N]" in desk.refusal("quote", options=())


@slow
@pytest.mark.skipif(sys.platform == "win32", reason="it needs a pseudo-terminal")
def test_at_a_terminal_it_asks_on_standard_error_and_prints_only_the_id(desk):
    desk.begin(ORDER)
    keyboard, terminal = os.openpty()
    with os.fdopen(keyboard, "wb", buffering=0) as keys, os.fdopen(terminal, "rb") as stdin:
        keys.write(b"y\n")
        command = [sys.executable, "-m", "converge.cli", "retry", "A7", "--redo", "quote"]
        done = subprocess.run(command, stdin=stdin, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("A7~2\n", f"{LATER}mail, pay, {CHECK}.\nGo on? [y/N]: ")
    assert desk.complete("A7~2") == "quote pay:6 check:6"


# -- approvals and totals


def test_a_redone_step_asks_for_approval_again(desk):
    def approve():
        (request,) = json.loads(desk.converge("approvals", "list", "--json").out)
        assert desk.converge("approvals", "approve", request["id"]).code == 0

    wire = "@app.step(approval=True)\nasync def wire() -> int: return await world.do('wire')"
    desk.begin("await check(await wire())\nreturn 1", wire)
    approve()
    assert desk.settle() == "wire check:1"
    desk.redo("wire")
    assert desk.settle() == ""
    approve()
    assert desk.complete("A7~2") == "wire check:3"


@slow
def test_the_total_of_a_grant_counts_both_calls(desk):
    wire = "@app.step\nasync def wire(euros: int) -> int: return await world.do('wire', euros)"
    may = {"wire": {"euros": {"total": 50}}, "check": {}}
    desk.begin("await check(await wire(20))\nreturn 1", wire, user="ann", may=may)
    desk.redo("wire")
    assert desk.settle() == "wire:20 check:3"
    desk.redo("wire", task_id="A7~2")
    assert desk.settle() == ""
    assert "50" in desk.tasks.get_task("A7~3").error


ASKING = QUOTE + ASKED["a model"] + "---\nawait check(await clerk.ask('a'))\nreturn 1"


@slow
def test_the_budget_of_a_user_counts_both_calls(desk):
    desk.start(ASKING.replace("clerk.ask", "clerk.options(user='ann', budget={'requests': 2, 'per': 86_400}).ask"))
    assert desk.settle() == "clerk:a check:1"
    desk.redo("clerk", task_id=desk.task_id)
    assert desk.settle() == "clerk:a check:3"
    desk.redo("clerk", task_id=f"{desk.task_id}~2")
    assert desk.settle() == ""
    assert "reached your limit" in desk.tasks.get_task(f"{desk.task_id}~3").error


@slow
def test_the_own_budget_of_a_task_starts_afresh_as_in_any_retry(desk):
    desk.start(ASKING, "budget={'requests': 1}")
    assert desk.settle() == "clerk:a check:1"
    assert desk.repair("clerk", task_id=desk.task_id) == "clerk:a check:3"


# -- refusals


def test_a_call_with_a_key_or_before_an_equal_call_is_refused(desk):
    body = "await pay.options(key='k')()\nawait child.options(key='c').submit()\n"
    desk.begin(body + "await check([await quote(), await quote()])\nreturn 1")
    assert "cannot redo pay of task A7: it has a key" in desk.refusal("pay")
    assert "cannot redo child of task A7: it has a key" in desk.refusal("child")
    assert "a later call has the same arguments" in desk.refusal("quote:1")
    assert desk.repair("quote:2") == "quote check:[3, 6]"


@slow
def test_equal_calls_can_be_redone_together(desk):
    desk.begin("await check([await quote(), await quote()])\nreturn 1")
    assert desk.repair("quote:1", "quote:2") == "quote quote check:[4, 5]"


@slow
def test_a_call_whose_compensation_has_not_run_is_refused(desk):
    desk.world.failures["back:a=1"] = 1
    desk.begin("await book('a')\nawait check(await quote())\nreturn 1", BOOKING)
    assert "its compensation back has not run; let the task's cleanup complete first" in desk.refusal("book")
    assert "the cleanup of task A7 is failed; retry A7~cleanup first" in desk.refusal("quote")
    assert "is a cleanup, which redoes no step" in desk.refusal("back", task_id="A7~cleanup")


@slow
def test_so_is_a_workflow_with_compensations_from_before_a_restart(desk):
    body = "if not turn:\n    await book('a')\n    await restart(1)\nawait check(await quote())\nreturn 1"
    desk.begin(body, BOOKING)
    assert "steps from before its last restart() are compensated; start over with --fresh" in desk.refusal("quote")


@slow
def test_a_completed_task_and_one_that_is_no_workflow_are_refused(desk):
    plain = "@app.task\nasync def plain() -> None: await check(await quote())"
    desk.begin("await quote()\ntry: await plain.submit()\nexcept TaskFailed: pass\nreturn 1", plain)
    assert "is completed, and --redo takes a failed or cancelled workflow; submit a new task" in desk.refusal("quote")
    assert "it is no @app.workflow" in desk.refusal("quote", task_id=id_of(desk, "plain"))


AGENTS = """
from pydantic_ai import Agent, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from converge.pydantic_ai import durable

def calling(name):
    def reply(messages, _info):
        return ModelResponse([ToolCallPart(name, {}, "1") if len(messages) == 1 else TextPart("Done.")])
    return FunctionModel(reply)

async def wire() -> int: return await world.do("wire")
inner = Agent(calling("wire"), tools=[wire])
async def consult() -> str: return (await inner.run("Pay.")).output
outer = Agent(calling("consult"), tools=[consult])
"""


@slow
@pytest.mark.parametrize(("prompt", "effects"), [("'Go.'", "quote check:4"), ("str(price)", "quote wire check:4")])
def test_the_calls_of_a_durable_agent_are_refused_and_run_again_only_for_another_prompt(desk, prompt, effects):
    pytest.importorskip("pydantic_ai")
    body = f"price = await quote()\nawait durable(outer).run({prompt})\nawait check(price)\nreturn 1"
    assert desk.begin(body, AGENTS) == "quote wire check:1"
    for step in ("consult", "model:1", "durable(agent)"):
        assert "or is a call of durable(agent)" in desk.refusal(step)
    assert "name one of these: quote, consult, check." in desk.refusal("wire")

    assert desk.redo("quote").err == f"{LATER}consult, {CHECK}.\n"
    assert desk.complete("A7~2") == effects
    assert len(desk.world.keys_of("wire")) == desk.world.labels.count("wire")


@slow
def test_the_nested_calls_of_a_redone_agent_get_new_keys(desk):
    pytest.importorskip("pydantic_ai")
    desk.begin("await check(await lead.ask('Go.'))\nreturn 1", AGENTS + "lead = app.add('lead', outer)")
    assert desk.repair("lead") == "wire check:Done."
    assert len(desk.world.keys_of("wire")) == 2


# -- with other options


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("A7", "--fresh"), "--fresh starts over and --redo resumes; choose one"),
        (("A7", "--now"), "--now is for tasks that wait and --redo for one that has ended"),
        (("A7", "B8"), "--redo takes the id of one task"),
        (("--name", "job"), "--redo takes the id of one task, and no selector"),
        (("A7", "--rate", "1/s"), "--rate is for a selector"),
    ],
)
def test_options_that_it_cannot_apply_are_refused(converge, arguments, text):
    done = converge("retry", "--redo", "quote", "--yes", *arguments)
    assert (done.code, done.out) == (2, "")
    assert text in done.err


@slow
def test_wait_waits_for_the_retry(desk):
    desk.begin(ORDER)
    done = desk.redo("quote", options=("--yes", "--wait", "0.01"))
    assert (done.code, done.out) == (124, "")
    assert "converge cancel A7~2" in done.err
    assert "already retried as A7~2, so --redo cannot be applied" in desk.refusal("pay")
    assert desk.complete("A7~2") == "quote pay:6 check:6"


@slow
def test_changed_is_applied_too(desk):
    desk.begin(ORDER)
    desk.deploy(program(f"{QUOTE}\n---\n{ORDER.replace('ship(', 'ship(2 * ')}"))
    assert desk.repair("quote", options=("--yes", "--changed")) == "ship:aa quote pay:7 check:7"


# -- backtests


@pytest.mark.soak_except("True-in a second redo", "False-at once")
@slow
@pytest.mark.parametrize("failures", [0, 1], ids=["at once", "in a second redo"])
@pytest.mark.parametrize("ends_well", [True, False])
def test_a_backtest_finds_a_redone_task_the_same(desk, failures, ends_well):
    body = "await ship()\nprice = await quote('a')\nawait quote('b')\nawait child.submit(price)\nawait mail()\n"
    desk.begin(body + "await check(price)\nreturn price")
    task_id = "A7"
    for number in range(failures + 1):
        task_id = desk.redo("quote:1", task_id=task_id).out.strip()
        desk.world.flag = number < failures or not ends_well
        desk.settle()
    assert desk.tasks.get_task(task_id).state.value == ("completed" if ends_well else "failed")
    assert verdict_of(desk, task_id) == "same"


def verdict_of(desk, task_id):
    desk.file.write_text(desk.file.read_text().replace("App(store)", "App()"))
    command = [sys.executable, "-m", "converge.cli", "backtest", str(desk.file), task_id, "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)["verdict"]


# -- two operators, and a command that is killed


def meanwhile(monkeypatch, owner, method, act):
    """Call `act` just before the next call of a method."""
    real = getattr(owner, method)

    def delayed(*arguments, **options):
        monkeypatch.setattr(owner, method, real)
        act()
        return real(*arguments, **options)

    monkeypatch.setattr(owner, method, delayed)


MOMENTS = {"before the plan": (Retries, "redo"), "before the page": (Redo, "store")}
MOMENTS["before the retry"] = (Retries, "_submit_retries")


@pytest.mark.soak_except(
    "False-plain-before the plan",
    "False-redo-before the retry",
    "True-fresh-before the retry",
    "True-redo-before the page",
)
@slow
@pytest.mark.parametrize("moment", MOMENTS.values(), ids=MOMENTS)
@pytest.mark.parametrize("other", [(), ("--fresh",), ("--redo=mail", "--yes")], ids=["plain", "fresh", "redo"])
@pytest.mark.parametrize("has_worker", [False, True])
def test_of_two_operators_each_is_obeyed_or_refused(desk, monkeypatch, moment, other, has_worker):
    desk.begin(ORDER)

    def retry_too():
        assert desk.converge("retry", "A7", *other).out == "A7~2\n"
        if has_worker:
            desk.settle()

    meanwhile(monkeypatch, *moment, retry_too)
    done = desk.redo("quote")
    desk.settle()
    runs = {label: desk.world.labels.count(label) for label in ("ship:a", "quote", "mail:a")}
    if done.code:
        assert "already retried as A7~2, so --redo cannot be applied" in done.err
    if other == ("--fresh",):
        assert (done.code, runs) == (1, {"ship:a": 2, "quote": 2, "mail:a": 2})
    else:
        assert runs == {"ship:a": 1, "quote": 1 if done.code else 2, "mail:a": 2 if other else 1}


@slow
def test_fresh_is_refused_if_a_redo_overtakes_it(desk, monkeypatch):
    desk.begin(ORDER)
    meanwhile(monkeypatch, Retries, "requeue", lambda: desk.redo("quote"))
    done = desk.converge("retry", "A7", "--fresh")
    assert (done.code, done.out) == (1, "")
    assert "already retried as A7~2, so --fresh cannot be applied" in done.err


@slow
@pytest.mark.parametrize("again", [(), ("--redo=quote:1", "--yes")], ids=["plain", "repeated"])
def test_after_a_kill_before_the_retry_any_retry_says_what_it_redoes(desk, monkeypatch, again):
    def kill():
        raise KeyboardInterrupt

    desk.begin("await check([await quote('a'), await quote('b')])\nreturn 1")
    meanwhile(monkeypatch, Retries, "_submit_retries", kill)
    assert desk.redo("quote:1").code != 0
    done = desk.converge("retry", "A7", *again)
    assert done.out == "A7~2\n"
    assert done.err.startswith("warning: task A7: it runs quote:1 anew, as `converge retry --redo` has asked\n")
    assert desk.complete("A7~2") == "quote:a check:[4, 2]"
