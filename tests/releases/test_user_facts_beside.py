"""0.5, which knows no facts about a user, and the previous release both keep them, and erase them with that user."""

import pytest

from tests.releases.side_by_side import SIDE_BY_SIDE, beside_0_5_and_the_previous_release, output_of, stored

pytestmark = [*SIDE_BY_SIDE, beside_0_5_and_the_previous_release]

NOTE = """
from converge.app import recall, remember


@app.workflow
async def note(fact: str | None = None) -> dict[str, str]:
    if fact:
        await remember("diet", fact)
    return await recall()
"""
SUBMIT = 'from jobs import *\nprint(note.options(user="{}").submit({}).result(60))'
SWEEP = """
from jobs import *
from converge.coordination.retention import Retention, Sweeper

app.tasks.store.delete("retention:turn")
sweeper = Sweeper(app.tasks.store, {})
while sweeper.step():
    pass
"""


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_an_older_release_keeps_facts_and_erases_them_with_their_user(old, new, address):
    new.add_to_program(NOTE)
    old.start_worker()
    new.start_worker()
    for user in ("ann", "bob"):
        output_of(new.run("-c", SUBMIT.format(user, f"'nuts for {user}'")))
    new.end_worker()
    output_of(new.run("-c", SWEEP.format("Retention(facts_sec=1e9)")))

    output_of(old.run("-c", SWEEP.format("None")))  # it reads the times that the new release has stored
    output_of(old.run("-c", SWEEP.format("Retention(sessions_sec=0, grants_sec=0, completed_tasks_sec=0)")))
    output_of(old.converge("store", "check"))
    old.end_worker()
    assert "nuts for ann" in str(stored(address, "agent-session:"))

    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert "nuts for ann" not in str(stored(address, ""))
    new.start_worker()
    assert "nuts for bob" in new.run("-c", SUBMIT.format("bob", "")).stdout
