"""The previous release has no `keep`. It finishes a turn that has kept fields, leaves them alone, and erases them."""

import json
import shutil

import pytest

from tests.releases import agent_kinds
from tests.releases.deployment import PATIENCE_SEC
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_the_previous_release, effects_in, output_of, stored

pytestmark = [*SIDE_BY_SIDE, beside_the_previous_release, pytest.mark.parametrize("kind", ["sqlite"])]

# Each turn books the flight in its input, and then pays. The first payment hangs until the other release takes over.
DESKS = '''
from dataclasses import dataclass, field

from agent_kinds import add_openai_agent, add_pydantic_ai
from agents import RunContextWrapper
from pydantic_ai import RunContext

OPTIONS = {"deps": (add_pydantic_ai, RunContext), "context": (add_openai_agent, RunContextWrapper)}


@dataclass
class Booking:
    wanted: str
    flights: list[str] = field(default_factory=list)


def add_desk(option):
    name = f"keep.{option}"
    add_agent, context_type = OPTIONS[option]

    async def book(run: context_type) -> str:
        """Book a flight."""
        booking = getattr(run, option)
        booking.flights.append(booking.wanted)
        do(name, f"book {booking.wanted}")
        return "booked"

    async def pay(run: context_type) -> str:
        """Pay for all flights."""
        do(name, f"pay: {current_call().once_key}")
        await hang_until_the_handover(name)
        return " ".join(getattr(run, option).flights)

    def decide(results):
        return [("book", {}), ("pay", {}), *results[1:]][len(results)]

    options = {option: lambda task: Booking(task.inputs["flight"]), "hidden": ["flight"]}
    if SIDE == "new":
        options["keep"] = ["flights"]
    return add_agent(app, f"{option}_desk", decide, [book, pay], **options)


desks = {option: add_desk(option) for option in OPTIONS}


def submit_turns(flight):
    options = {"key": flight, "user": "ann", "session": "s"}
    return [desk.options(**options).submit("Book it.", flight=flight) for desk in desks.values()]
'''
BEGIN = f"""
from jobs import *

submit_turns("Oslo")
deadline = time.monotonic() + {PATIENCE_SEC}
for effects in [SHARED / f"keep.{{option}}.effects" for option in OPTIONS]:
    while not (effects.exists() and "hang" in effects.read_text()):
        assert time.monotonic() < deadline, effects
        time.sleep(0.05)
"""
ANSWER = f"from jobs import *\nprint(json.dumps([turn.result({PATIENCE_SEC}) for turn in submit_turns(sys.argv[1])]))"


def flights_after(side, flight):
    """Return the flights that both desks have at the end of the turn that books `flight`."""
    (flights,) = {*json.loads(output_of(side.run("-c", ANSWER, flight)).splitlines()[-1])}
    return flights


@pytest.mark.parametrize("order", ["old then new", "new then old"])
def test_a_turn_crosses_the_deploy_and_the_kept_fields_outlast_a_rollback(order, old, new, address, tmp_path):
    first, second = (old, new) if order == "old then new" else (new, old)
    for side in (old, new):
        shutil.copy(agent_kinds.__file__, side.folder)
        side.add_to_program(DESKS)
    first.start_worker()
    output_of(first.run("-c", BEGIN))
    first.end_worker()
    (tmp_path / "keep.handed-over").touch()
    second.start_worker()
    assert flights_after(second, "Oslo") == "Oslo"

    for option in ("deps", "context"):
        effects = [effect for effect in effects_in(tmp_path / f"keep.{option}.effects") if effect[0] != "hang"]
        payment = effects[1][0]
        assert effects == [("book Oslo", first.name), (payment, first.name), (payment, second.name)]

    # A turn of the previous release neither reads nor changes the fields.
    if second is new:
        new.end_worker()
        old.start_worker()
    assert flights_after(old, "Rome") == "Rome"
    old.end_worker()
    new.start_worker()
    assert flights_after(new, "Bern") == "Oslo Bern"
    new.end_worker()

    assert output_of(old.converge("store", "check")).startswith("sound")
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert "Oslo" not in str(stored(address, ""))
