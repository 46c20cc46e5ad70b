"""The previous release reads, repeats and erases typed values, with their spare exact forms and their marks."""

import json
from collections import Counter

import pytest

from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_the_previous_release,
    effects_in,
    output_of,
    result_of,
    stored,
    wait_until_why_says,
)

pytestmark = [*SIDE_BY_SIDE, beside_the_previous_release, pytest.mark.parametrize("kind", ["sqlite"])]

CLASSES = """
from dataclasses import dataclass
from uuid import uuid4
from pydantic import BaseModel, Field, field_validator

class Customer(BaseModel):
    name: str

    @field_validator("name")
    @classmethod
    def capitalize(cls, name):
        return name.title()

class Payout(BaseModel):
    amount: int
    # a later field

    @field_validator("amount")
    @classmethod
    def in_cents(cls, euros):
        return euros * 100

def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)
"""
FLOWS = """
class Parcel(BaseModel):
    grams: int
    note: str = ""

@dataclass
class Card:
    number: str

@dataclass
class Transfer:
    number: str

VALUES = {
    "validator": (Customer, Customer(name="ann")),
    "unset": (Parcel, Parcel(grams=5)),
    "cents": (Payout, Payout(amount=25)),
    "first": (Card | Transfer, Card("1")),
    "second": (Card | Transfer, Transfer("2")),
    "list": (list[Customer], [Customer(name="ann"), Customer(name="bob")]),
}

def shown(value):
    return f"{value!r} {sorted(getattr(value, 'model_fields_set', []))}"

def add_flow(name, hint):
    def note(place, value):
        do("values", [name, place, shown(value)])
        return value

    topic = app.topic(name, hint)

    @topic.subscribe(each="deployment", name=f"subscriber_{name}")
    async def subscriber(value) -> None:
        note("topic", value)

    @app.step(name=f"step_{name}")
    async def step(place: str, value: hint) -> hint:
        return note(place, value)

    @app.task(name=f"subtask_{name}")
    async def subtask(value: hint) -> hint:
        return note("subtask", value)

    @app.step(name=f"interrupted_{name}")
    async def interrupted(value: hint) -> None:
        do("keys", [name, current_call().once_key])
        await hang_until_the_handover("values")

    @app.workflow(name=f"flow_{name}")
    async def flow(value: hint) -> hint:
        async def echo(asked: hint) -> hint:
            return await step("question", asked)

        await answer("echo", echo)
        early = await step("early event", await receive("early", hint))
        of_step, of_subtask = await step("step", value), await subtask.submit(value)
        await interrupted(value)
        await step("recorded event", early)
        await step("recorded step", of_step)
        await step("recorded subtask", of_subtask)
        await step("late event", await receive("late", hint))
        await answer("echo", echo)
        return value

    return flow, topic

FLOWS = {name: add_flow(name, hint) for name, (hint, _) in VALUES.items()}

async def talk(name, question_key):
    \"""Submit, send and ask. Return the id of the task; all of it but a new question is a repeat the second time.\"""
    (flow, _), (hint, value) = FLOWS[name], VALUES[name]
    handle = flow.options(key=name).submit(value)
    await handle.send("early", value, key="once")
    await handle.send("late", value, key="once")
    expect(shown(await handle.ask("echo", value, returning=hint, key=question_key)), shown(value))
    return handle.id
"""
TALK = """
from jobs import *
print(json.dumps([asyncio.run(talk(name, sys.argv[1])) for name in VALUES]))
"""
WAIT_FOR_HANGS = """
from jobs import *
wait_until(lambda: (SHARED / "values.effects").read_text().count('"hang"') == len(VALUES))
"""
PUBLISH = """
from jobs import *
for name, (_, value) in VALUES.items():
    asyncio.run(FLOWS[name][1].publish(value))
wait_until(lambda: (SHARED / "values.effects").read_text().count('"topic"') == len(VALUES))
"""
RESULTS = """
from jobs import *
results = {name: FLOWS[name][0].options(key=name).submit(value).result(60) for name, (_, value) in VALUES.items()}
print(json.dumps({name: shown(result) for name, result in results.items()}))
"""
SENT = {
    "validator": "Customer(name='Ann') ['name']",
    "unset": "Parcel(grams=5, note='') ['grams']",
    "cents": "Payout(amount=2500) ['amount']",
    "first": "Card(number='1') []",
    "second": "Transfer(number='2') []",
    "list": "[Customer(name='Ann'), Customer(name='Bob')] []",
}


def json_from(side, *arguments):
    return json.loads(output_of(side.run("-c", *arguments)).splitlines()[-1])


@pytest.mark.parametrize("order", ["old then new", "new then old"])
def test_values_arrive_as_sent_and_nothing_repeats_across_a_takeover(order, old, new, address, tmp_path):
    first, second = (old, new) if order == "old then new" else (new, old)
    for side in (old, new):
        side.add_to_program(CLASSES + FLOWS)
    first.start_worker()
    task_ids = json_from(first, TALK, "early")
    output_of(first.run("-c", WAIT_FOR_HANGS))
    first.end_worker()
    (tmp_path / "values.handed-over").touch()

    second.start_worker()
    assert json_from(second, TALK, "early") == task_ids
    assert json_from(first, TALK, "late") == task_ids
    output_of(first.run("-c", PUBLISH))
    assert json_from(first, RESULTS) == json_from(second, RESULTS) == SENT
    second.end_worker()

    before = ["question", "early event", "step", "subtask"]
    after = ["recorded event", "recorded step", "recorded subtask", "late event", "question", "topic"]
    effects = [(*effect, side) for effect, side in effects_in(tmp_path / "values.effects") if effect != "hang"]
    places = [(place, first.name) for place in before] + [(place, second.name) for place in after]
    assert sorted(effects) == sorted((name, place, SENT[name], side) for name in SENT for place, side in places)

    keys = effects_in(tmp_path / "keys.effects")
    keys_by_side = {name: sorted(key for key, side in keys if side == name) for name in ("old", "new")}
    assert keys_by_side["old"] == keys_by_side["new"]
    assert [name for name, _ in keys_by_side["old"]] == sorted(SENT)

    events = [record for record in stored(address, "event:").values() if "id" in record]
    per_task = Counter(["early", "late", "echo (question)", "echo (question)"] * len(SENT))
    assert Counter(event["name"] for event in events) == per_task
    # Without these, the test would show nothing about what is new in the store.
    assert any("marks" in event for event in events) == (first is new)
    assert "spare" in str(stored(address, "journal:"))
    assert output_of(old.converge("store", "check")).startswith("sound")


MARKED_FLOWS = """
@app.step
async def act(what: str, value: Customer | Payout | str) -> None:
    do("marks", what)

@app.workflow
async def validated(customer: Customer) -> str:
    await act("greet", customer)
    friend = await receive("friend", Customer)
    await act("invite", friend)
    await receive("end")
    await act("thank", friend)
    return f"{customer.name} and {friend.name}"

@app.workflow
async def defaulted(payout: Payout) -> str:
    await act("note", payout.note)
    await receive("end")
    await act("pay", payout)
    return payout.note
"""
NOTE_BY_FACTORY = 'note: str = Field(default_factory=lambda: f"Privet Drive {uuid4()}")'
SUBMIT_PAYOUT = "from jobs import *\nprint(defaulted.options(user='ann').submit(Payout(amount=25)).id)"
PARK = "from jobs import *\nwait_until(lambda: all(why(task_id) == 'parked' for task_id in sys.argv[1:]))"


def deploy_field(side, field):
    side.program.write_text(side.program.read_text("utf-8").replace("# a later field", field), "utf-8")


def test_the_previous_release_repeats_no_effect_of_a_marked_journal_and_erases_its_marks(old, new, address, tmp_path):
    for side in (old, new):
        side.add_to_program(CLASSES + MARKED_FLOWS)
    defaulted = output_of(new.run("-c", SUBMIT_PAYOUT)).strip()
    for side in (old, new):
        deploy_field(side, NOTE_BY_FACTORY)
    new.start_worker()
    submitted = new.converge("submit", "validated", "--user", "ann", '{"customer": {"name": "ann zimmer"}}')
    validated = output_of(submitted).split()[-1]  # after a warning, if its agent is still starting
    output_of(new.converge("event", validated, "friend", '{"name": "bob yarrow"}'))
    output_of(new.run("-c", PARK, validated, defaulted))
    new.end_worker()
    journals = str(stored(address, "journal:"))
    personal = ["Ann Zimmer", "Bob Yarrow", "Privet Drive"]
    assert all(text in journals for text in ["default:", "validated:", *personal]), journals

    old.start_worker()
    for task_id in (validated, defaulted):
        output_of(old.converge("event", task_id, "end"))
    assert result_of(old, "validated", validated) == "Ann Zimmer and Bob Yarrow"
    # The factory gives 0.8 another note, so the recorded step does not fit there.
    wait_until_why_says(old, defaulted, "Waits for code that fits it")
    old.end_worker()
    new.start_worker()
    assert result_of(new, "defaulted", defaulted) in journals
    new.end_worker()
    effects = [("greet", "new"), ("invite", "new"), ("note", "new"), ("pay", "new"), ("thank", "old")]
    assert sorted(effects_in(tmp_path / "marks.effects")) == effects

    assert output_of(old.converge("store", "check")).startswith("sound")
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    left = str(stored(address, "")).lower()
    assert [text for text in personal if text.lower() in left] == []


PAYING_FLOW = """
@app.step
async def quote(payout: Payout) -> Payout:
    do("payouts", "quote")
    return payout

@app.task
async def pay_later(payout: Payout) -> int:
    return payout.amount

@app.workflow
async def paying(payout: Payout) -> list[int]:
    quoted = await quote(payout)
    tip = await receive("tip", Payout)
    await receive("end")
    return [payout.amount, quoted.amount, tip.amount]
"""
BEGIN_PAYING = """
from jobs import *
handle = paying.submit(Payout(amount=25))
handle.send("tip", Payout(amount=25))
wait_until(lambda: (SHARED / "payouts.effects").exists() and why(handle.id) == "parked")
print(handle.id)
"""
SUBMIT_LATER = "from jobs import *\nprint(pay_later.submit(Payout(amount=25)).id)"


def test_an_exact_form_of_the_previous_release_is_repaired_after_a_field_is_added(old, new, tmp_path):
    for side in (old, new):
        side.add_to_program(CLASSES + PAYING_FLOW)
    old.start_worker()
    begun = output_of(old.run("-c", BEGIN_PAYING)).strip()
    old.end_worker()
    waiting = output_of(old.run("-c", SUBMIT_LATER)).strip()

    deploy_field(new, 'note: str = ""')
    new.start_worker()
    output_of(new.converge("event", begun, "end"))
    assert result_of(new, "paying", begun) == "[2500, 2500, 2500]"
    assert result_of(new, "pay_later", waiting) == "2500"
    assert effects_in(tmp_path / "payouts.effects") == [("quote", "old")]
