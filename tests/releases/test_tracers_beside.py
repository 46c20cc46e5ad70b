"""Each release finishes a workflow that the other has parked under a tracer, or with a second `site-packages`."""

import pytest

from tests.releases.recorded import ROOT
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_0_7_and_the_previous_release,
    lines_of,
    output_of,
    wait_for_lines,
)

pytestmark = [*SIDE_BY_SIDE, beside_0_7_and_the_previous_release, pytest.mark.parametrize("kind", ["sqlite"])]

OWN_PACKAGE = """
import asyncio

async def first_of(offers):
    done, others = await asyncio.wait([asyncio.create_task(each) for each in offers], return_when="FIRST_COMPLETED")
    for other in others:
        other.cancel()
    return done.pop().result()
"""
BUYING = """
import asyncio, contextlib, runpy
from converge.app import changed, receive

sys.path.append(str(SHARED / {folder!r}))
from own_package import first_of

tracer = runpy.run_path({stand_ins!r})["tracing"]({tracer!r})
tracer.__enter__()

@app.step
async def act(what: str) -> str:
    with (SHARED / "acts").open("a") as file:
        print(what, file=file)
    return what

async def offer_of(supplier):
    await act(supplier)
    if supplier == "south":
        await receive("a late offer")
    return supplier

async def confirmed():
    is_new = changed("confirmations")
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(receive("objection"), 0.5)
    return await act("confirmed" if is_new else "unconfirmed")

async def paperwork():
    return await asyncio.gather(confirmed(), act("invoiced"))

@app.workflow
async def buy() -> str:
    supplier = await first_of([offer_of("south"), offer_of("north")])
    await asyncio.gather(paperwork(), act("ordered-" + supplier))
    await act("waiting")
    await receive("delivered")
    return await act("paid-" + supplier)
"""
ACTS = ["confirmed", "invoiced", "north", "ordered-north", "paid-north", "south", "waiting"]
FINISH = """
from jobs import *
handle = buy.handle({task_id!r})
handle.send("delivered")
print(handle.result(60))
"""


@pytest.mark.parametrize("is_upgrade", [True, False])
@pytest.mark.parametrize(
    ("tracer", "folder"), [("ddtrace", "project"), ("opentelemetry", "project"), (None, "site-packages")]
)
def test_a_parked_workflow_finishes_under_the_other_release(old, new, tmp_path, tracer, folder, is_upgrade):
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "own_package.py").write_text(OWN_PACKAGE)
    stand_ins = str(ROOT / "tests/core/features/durable/stand_in_tracers.py")
    for side in (old, new):
        side.add_to_program(BUYING.format(folder=folder, stand_ins=stand_ins, tracer=tracer))
    first, second = (old, new) if is_upgrade else (new, old)

    first.start_worker()
    task_id = output_of(first.run("-c", "from jobs import *\nprint(buy.submit().id)")).split()[-1]
    wait_for_lines(tmp_path / "acts", len(ACTS) - 1)
    output_of(
        first.run("-c", f"from jobs import *\nwhile app.tasks.get_task({task_id!r}).assigned_to: time.sleep(0.1)")
    )
    first.end_worker()

    second.start_worker()
    assert "paid-north" in output_of(second.run("-c", FINISH.format(task_id=task_id)))
    assert sorted(lines_of(tmp_path / "acts")) == ACTS
