"""examples/shop runs on three machines and PostgreSQL through every kind of fault, and its ledger balances.

A seed picks the orders and the sequence of faults, but not the timing. A failed test keeps its folder: `storm.log`
says what was done, `store.log` has the records, and each machine has a log.
"""

import pytest

from tests.e2e.together.storm import FAULTS, Storm

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]

OUTCOMES = {
    "completed",
    "completed with a refund",
    "failed with a refund",
    "cancelled with a refund",
    "accept",
    "reject",
    "approved",
    "denied",
    "receipt",
    "limit reached",
    "scheduled time",
    "call cut off by a kill",
    "repeated key",
    "step of a deploy",
}


@pytest.mark.parametrize("seed", range(20))
def test_the_ledger_balances(seed, tmp_path):
    print(f"seed {seed}; the logs are in {tmp_path}")  # noqa: T201 - pytest shows it after a failure
    with Storm(tmp_path, seed) as storm:
        storm.open()
        storm.rage()
        books = storm.settle()
    assert not books.problems, "\n".join([f"seed {seed}:", *books.problems])
    assert {*+storm.happened} == {*FAULTS, "resume"}
    assert not OUTCOMES - {*+books.outcomes}, books.outcomes


def test_the_oracle_catches_planted_faults(tmp_path):
    planted = [
        ("key=current_call().once_key", "key=str(random.random())"),
        ("Limit(running=2,", "Limit(running=20,"),
        ("@app.workflow(compensate=recall)", "@app.workflow"),
        ("app.agents[sale.winner]", 'app.agents["van"]'),
    ]
    with Storm(tmp_path, 0, planted) as storm:
        storm.open()
        for _ in range(30):
            storm.place_order(price=50)
        storm.rage({"kill": 1})
        problems = "\n".join(storm.settle().problems)
    for text in ("charges do not balance", "parcels do not balance", "limit: 3 packs", "but won by"):
        assert text in problems
