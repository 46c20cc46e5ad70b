"""0.5 and the previous release go on with what this one has stored of loans, refused calls and questions."""

import pytest

from tests.releases.side_by_side import SIDE_BY_SIDE, beside_0_5_and_the_previous_release, output_of, stored

pytestmark = [*SIDE_BY_SIDE, beside_0_5_and_the_previous_release]

BANK = """
from converge.app import Limit, TaskFailed, answer


@app.task(limits=[Limit(running=1)])
async def descend(depth: int) -> int:
    return 1 + await descend.submit(depth - 1) if depth else 0


@app.step
async def credit(euros: int) -> None: ...


@app.step(compensate=credit)
async def debit(euros: int) -> None: ...


@app.workflow
async def account() -> int:
    def balance(plus: int) -> int:
        return 20 + plus

    await debit(20)
    try:
        await debit(900)
    except TaskFailed:
        pass
    await answer("balance", balance)
    await answer("balance", balance)
    return await descend.submit(0)
"""
BEGIN = """
import asyncio
from jobs import *

assert descend.submit(2).result(60) == 2
handle = account.options(user="ann", may={"debit": {"euros": {"max": 50}}}).submit()
assert asyncio.run(handle.ask("balance", 1)) == 21
print(handle.id)
"""
FINISH = """
import asyncio
from jobs import *

handle = account.handle("{}")
assert asyncio.run(handle.ask("balance", 2)) == 22
assert handle.result(60) == 0
"""


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_an_older_release_finishes_a_workflow_and_keeps_a_limit(old, new, address):
    for side in (old, new):
        side.add_to_program(BANK)
    new.start_worker()
    task_id = output_of(new.run("-c", BEGIN)).split()[-1]
    new.end_worker()
    assert all(field in str(stored(address, "")) for field in ("loans", "awaits", "needs_grant", "parameters"))

    old.start_worker()
    output_of(old.run("-c", FINISH.format(task_id)))
    output_of(old.converge("store", "check"))
    output_of(new.converge("store", "check"))
