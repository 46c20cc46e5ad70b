"""A history is replaced beside the previous release, but not beside 0.5. Both erase what a replacement leaves."""

import pytest

from tests.releases.desk import DESK
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_0_5, beside_the_previous_release, output_of, stored

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("kind", ["sqlite"])]

CHAT = """
from jobs import *

chat = desk.options(user="ann", session="s")
"""
REPLACE = CHAT + 'chat.options(history=[{"role": "user", "content": "I am Ada."}], delay=600).submit("Hi.").cancel()'
REPLACE_AND_ASK = CHAT + 'chat.options(history=[{"role": "user", "content": "I am Bea."}]).submit("Hi.").result(60)'
ASK = CHAT + 'chat.submit("Well?").result(60)'
STOP_AT_APPROVAL = f"""{CHAT}
from converge.coordination.approvals import Approvals
import time

handle = chat.submit("Cancel it.")
while not Approvals(app.tasks.store).waiting():
    time.sleep(0.1)
handle.cancel()
"""


def replace_and_roll_back(old, new, address):
    """Replace the history under the present release. Then the older one goes on with the session, and erases it."""
    new.start_worker()
    output_of(new.run("-c", REPLACE))
    output_of(new.run("-c", STOP_AT_APPROVAL))
    new.end_worker()
    assert "Ada" in str(stored(address, "agent-session:"))

    old.start_worker()
    output_of(old.run("-c", ASK))
    old.end_worker()
    output_of(old.converge("store", "check"))
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert stored(address, "agent-session:") == {}


@beside_the_previous_release
def test_the_previous_release_carries_out_a_replacement_and_can_take_over_after_one(old, new, address):
    for side in (old, new):
        side.add_to_program(DESK)
    old.start_worker()
    output_of(new.run("-c", ASK))
    output_of(new.run("-c", REPLACE_AND_ASK))
    old.end_worker()
    (history,) = stored(address, "agent-session:").values()
    assert [question for question, _answer in history["state"]] == ["I am Bea.", "Hi."]

    replace_and_roll_back(old, new, address)


@beside_0_5
def test_0_5_keeps_a_replacement_out_and_can_take_over_after_one(old, new, address):
    for side in (old, new):
        side.add_to_program(DESK)
    old.start_worker()
    output_of(new.run("-c", ASK))
    assert "runs Converge 0.5" in new.run("-c", REPLACE).stdout
    old.end_worker()

    replace_and_roll_back(old, new, address)
