"""A history is not replaced beside the previous release, which reads and erases what a replacement leaves."""

import pytest

from tests.releases import test_side_by_side
from tests.releases.test_customers_beside import DESK, output_of
from tests.releases.test_side_by_side import beside_the_previous_release, stored

pytestmark = [*test_side_by_side.pytestmark, beside_the_previous_release, pytest.mark.parametrize("kind", ["sqlite"])]
address = test_side_by_side.address
old = test_side_by_side.old
new = test_side_by_side.new

CHAT = """
from jobs import *

chat = desk.options(user="ann", session="s")
"""
REPLACE = CHAT + 'chat.options(history=[{"role": "user", "content": "I am Ada."}], delay=600).submit("Hi.").cancel()'
ASK = CHAT + 'chat.submit("Well?").result(60)'
STOP_AT_APPROVAL = f"""{CHAT}
from converge.coordination.approvals import Approvals
import time

handle = chat.submit("Cancel it.")
while not Approvals(app.tasks.store).waiting():
    time.sleep(0.1)
handle.cancel()
"""


def test_the_previous_release_keeps_a_replacement_out_and_can_take_over_after_one(old, new, address):
    for side in (old, new):
        side.add_to_program(DESK)
    old.start_worker()
    output_of(new.run("-c", ASK))
    assert "runs Converge 0.5" in new.run("-c", REPLACE).stdout
    old.end_worker()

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
