"""What a backtest says about changed functions, waits, defaults and facts, and how it groups its findings."""

import json
import os
import subprocess
import sys

import pytest

PROGRAM = '''
import asyncio, dataclasses, os, random, uuid
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

from converge.app import App, receive, remember, sleep, tool
from converge.coordination.approvals import Approvals
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

NEW = os.environ.get("NEW", "")
EUROS = 90 if NEW == "generous" else 20
app = App("sqlite:shop.db")


def scripted(script):
    """Return a model that makes the calls which `script` gives for its prompt and its question."""

    def reply(messages):
        question = [message.content for message in messages if message.role == "user"][-1]
        calls = script(messages[0].content, question)
        done = sum(message.role == "tool" for message in messages)
        return Reply("", (ToolCall(str(done), *calls[done]),)) if done < len(calls) else "Done."

    return ScriptedProvider(reply)


@tool
async def refund(order: int, euros: int) -> str:
    """Pay back."""
    return "paid"


def policy():
    return f"Refund {EUROS}"


def pay_by_policy(prompt, question):
    return [("refund", {"order": int(question), "euros": 90 if "Refund 90" in prompt else 20})]


desk = app.add("desk", LLMAgent, scripted(pay_by_policy), [policy], tools=[refund])

judge = app.add("judge", LLMAgent, scripted(lambda *_: []), "Be strict." if NEW == "strict" else "Be fair.")


async def ask_judge(question):
    await judge.ask(question)


judged = app.add("judged", LLMAgent, scripted(lambda *_: []), check_question=ask_judge)



def mask(question):
    return question.replace("4111", "4111" if NEW == "broken" else "****")


masked = app.add("masked", LLMAgent, scripted(lambda *_: []), check_question=None if NEW == "unchecked" else mask)


@tool(approval=NEW != "unasked")
async def cancel(order: int) -> str:
    """Cancel."""
    return "cancelled"


careful = app.add("careful", LLMAgent, scripted(lambda *_: [("cancel", {"order": 4})]), tools=[cancel])
exec("def unseen(question): return None")
sourceless = app.add("sourceless", LLMAgent, scripted(lambda *_: []), check_question=unseen)


@dataclasses.dataclass
class Parcel:
    grams: int
    is_insured: bool = NEW != "uninsured"
    label: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)


@tool
async def ship(parcels: list[Parcel], token: str = "s3cr3t") -> str:
    """Ship."""
    return "shipped"


@tool
async def book(price: Decimal, day: date) -> str:
    """Book."""
    return "booked"


def ship_and_book(_prompt, _question):
    parcel = {"grams": 5.0, "is_insured": True} if NEW == "spelled" else {"grams": 5}
    price = "20.00" if NEW == "spelled" else "20"
    return [("ship", {"parcels": [parcel]}), ("book", {"price": price, "day": "2027-01-04"})]


shipper = app.add("shipper", LLMAgent, scripted(ship_and_book), "Ship." + NEW, tools=[ship, book], hidden=["token"])


def note_fact(_prompt, question):
    fact = {"reworded": "walnut allergy", "deleting": None}.get(NEW, "no walnuts")
    calls = [("remember", {"about": "diet", "fact": fact})] if question == "diet" or NEW == "eager" else []
    return [*calls, ("refund", {"order": 1, "euros": 900 if NEW in ("eager", "deleting") else 20})]


noter = app.add("noter", LLMAgent, scripted(note_fact), "Note." + NEW, tools=[remember, refund])


@app.step
async def mail(text: str) -> None: ...


@app.workflow
async def timed(kind: str, due: datetime) -> None:
    left = (due - datetime.now(UTC)).total_seconds()
    if kind == "date":
        await sleep("due", max(left, 0))
    if kind == "jitter":
        await sleep("jitter", random.uniform(0.0101, 0.0109))
    if kind == "timeout":
        async with asyncio.timeout(60):
            await mail("in time")


@app.workflow
async def sign_up() -> None:
    await remember("plan", "gold" if NEW else "free")
    await mail(NEW)


async def main():
    due = datetime.now(UTC) + timedelta(seconds=2, microseconds=1234)
    await timed.submit_many(["date", "jitter", "timeout"], due=due)
    for order in range(14):
        await desk.ask(str(order))
    await asyncio.gather(judged.ask("Hi"), sourceless.ask("Hi"), shipper.ask("Ship"))
    for question in ("diet", "nothing"):
        await noter.options(user="ann").ask(question)
    await sign_up.options(user="ann").submit()
    await masked.options(user="ann", session="ann").ask("Card 4111")
    await asyncio.gather(masked.options(user="bob", session="ann").ask("Mine now"), return_exceptions=True)
    asked = careful.submit("Cancel")
    approvals = Approvals(app.tasks.store)
    while not approvals.waiting():
        await asyncio.sleep(0.05)
    approvals.deny(approvals.waiting()[0].id, by="carol")
    await asked


if __name__ == "__main__":
    app.run(main())
'''


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    (folder / "shop.py").write_text(PROGRAM)
    subprocess.run([sys.executable, "shop.py"], cwd=folder, check=True)
    return folder


def backtest(folder, name, *options, new=""):
    command = [sys.executable, "-m", "converge.cli", "backtest", "shop.py", "--name", name, *options]
    return subprocess.run(command, cwd=folder, env=os.environ | {"NEW": new}, capture_output=True, text=True)


def verdicts_of(folder, name, new, *options):
    """Return the verdict and the notes on each task, by its title."""
    lines = map(json.loads, backtest(folder, name, "--json", *options, new=new).stdout.splitlines())
    return {line["title"]: (line["verdict"], *line["notes"]) for line in lines}


@pytest.mark.parametrize("options", [[], ["--live", "instructions", "--recorded", "instructions"]])
def test_computed_instructions_need_one_choice_before_any_task_is_tried(shop, options):
    ended = backtest(shop, "desk", *options)
    assert (ended.returncode, ended.stdout) == (2, "")
    assert "--recorded" in ended.stderr


def test_changed_instructions_skip_their_tasks_and_name_the_option_that_tests_them(shop):
    ended = backtest(shop, "desk", "--recorded", "instructions", new="generous")
    assert ended.returncode == 2
    assert ended.stdout.startswith("14 tasks are skipped for one reason\n")
    advice = "or a constant that it reads; if that does no harm, add --live instructions"
    assert f"skipped: the code of instructions has changed, {advice}" in ended.stdout


def test_equal_findings_are_one_group_with_a_few_examples(shop):
    ended = backtest(shop, "desk", "--live", "instructions", new="generous")
    heading, *examples, others, total = ended.stdout.splitlines()[:9]
    assert (ended.returncode, heading) == (1, "14 tasks would call refund with other euros")
    assert ["euros=90) in place of refund(order=" in line for line in examples] == [False, True] * 3
    assert others.startswith("  and 11 more: ")
    assert total == "14 tasks: 14 with other calls."


def test_json_has_a_line_with_the_same_fields_for_each_task(shop):
    lines = backtest(shop, "desk", "--json", "--recorded", "instructions", new="generous").stdout.splitlines()
    assert [[*json.loads(line)] for line in lines] == [["id", "title", "verdict", "notes", "before", "after"]] * 14


def test_a_check_has_changed_if_the_prompt_of_its_judge_has(shop):
    assert verdicts_of(shop, "judged", "")["Hi"] == ("same",)
    verdict, note = verdicts_of(shop, "judged", "strict")["Hi"]
    assert verdict == "skipped"
    assert note.endswith("--live check_question")


@pytest.mark.parametrize(("new", "options"), [("unchecked", []), ("broken", ["--live", "check_question"])])
def test_a_check_that_no_longer_masks_a_text_is_a_finding_although_the_answer_is_the_same(shop, new, options):
    finding = "would show its model another text than check_question had let through"
    assert verdicts_of(shop, "masked", new, *options)["Card 4111"] == ("calls", finding)


def test_a_live_check_that_masks_as_before_is_the_same_and_a_refused_turn_names_its_cause(shop):
    verdicts = verdicts_of(shop, "masked", "", "--live", "check_question")
    assert verdicts["Card 4111"] == ("same",)
    verdict, note = verdicts["Mine now"]
    assert verdict == "skipped"
    assert note.startswith("it has not begun: ")


def test_a_dropped_approval_says_that_the_past_did_not_get_it(shop):
    went_on = "stopped there; the past went on to ask for approval of cancel(order=4), which was not given"
    assert verdicts_of(shop, "careful", "unasked")["Cancel"] == ("calls", "would call cancel(order=4)", went_on)


def test_a_function_without_source_is_named_as_not_tested(shop):
    ended = backtest(shop, "sourceless")
    assert ended.returncode == 0
    not_compared = "are not tested: the code of check_question (without source code, or with very large constants)."
    assert not_compared in ended.stdout


def test_durations_that_vary_by_themselves_are_no_finding_and_are_named_as_not_tested(shop):
    ended = backtest(shop, "timed")
    assert ended.returncode == 0, ended.stdout
    computed, unrecorded = (line for line in ended.stdout.splitlines() if line.startswith("Not compared"))
    assert computed.endswith("the duration of jitter (computed from the clock or from chance).")
    assert unrecorded.endswith("the durations of asyncio's timeouts and sleeps (not recorded).")


def test_a_tool_that_gets_the_same_values_gets_the_same_call(shop):
    assert verdicts_of(shop, "shipper", "spelled")["Ship"] == ("same",)


def test_a_flipped_default_inside_an_argument_is_a_finding(shop):
    verdict, note, _ = verdicts_of(shop, "shipper", "uninsured")["Ship"]
    assert (verdict, note) == ("calls", "would call ship(parcels=[{'grams': 5}]) with another default for parcels")


def test_the_default_of_a_hidden_input_is_not_stored(shop):
    assert not any(b"s3cr3t" in file.read_bytes() for file in shop.glob("shop.db*"))


def test_a_reworded_fact_fails_nothing_and_is_not_the_same(shop):
    verdict, note = verdicts_of(shop, "noter", "reworded")["diet"]
    assert verdict == "words"
    assert note.endswith("fact='walnut allergy') in place of remember(about='diet', fact='no walnuts')")


@pytest.mark.parametrize(("new", "title"), [("eager", "nothing"), ("deleting", "diet")])
def test_a_new_or_deleted_fact_is_a_finding_that_hides_no_later_refund(shop, new, title):
    verdict, first, second = verdicts_of(shop, "noter", new)[title]
    assert verdict == "calls"
    assert first.startswith("would call remember(")
    assert second.startswith("would call refund(order=1, euros=900)")


def test_another_fact_of_a_workflow_is_a_finding_that_hides_no_later_step(shop):
    verdict, first, second = verdicts_of(shop, "sign_up", "x")["sign_up()"]
    assert verdict == "calls"
    assert first.startswith("would call remember(about='plan', fact='gold')")
    assert second.startswith("would call mail(text='x')")
