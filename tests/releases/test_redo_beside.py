"""A worker of the previous release obeys `converge retry --redo` of the present code."""

import time

import pytest

from tests.releases.clerks import keyed_effects_in
from tests.releases.deployment import PATIENCE_SEC
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_the_previous_release, output_of

pytestmark = [*SIDE_BY_SIDE, beside_the_previous_release]

SALE = """
import asyncio
import json
import os
from pathlib import Path

from converge.app import current_call

FOLDER = Path(os.environ["SHARED_FOLDER"])


def note_effect(what):
    with (FOLDER / "clerk.log").open("a") as file:
        file.write(json.dumps([what, current_call().once_key, SIDE]) + "\\n")
    return int((FOLDER / "price").read_text())


@app.step
async def put_back(item: str) -> None:
    note_effect(f"put back {item}")


@app.step(compensate=put_back)
async def set_aside(item: str) -> None:
    note_effect(f"set aside {item}")


@app.step
async def look_up(item: str) -> int:
    return note_effect(f"look up {item}")


@app.task
async def postage() -> int:
    return note_effect("postage")


@app.step
async def tell(text: str) -> None:
    note_effect(text)


@app.workflow
async def sale() -> int:
    await tell("welcome")
    prices = await asyncio.gather(look_up("tea"), look_up("cup"))
    await set_aside("cup")
    total = sum(prices) + await postage.submit()
    await tell("thanks")
    await tell(f"bill {total}")
    if not total:
        raise ValueError("nothing is free")
    return total
"""


@pytest.mark.parametrize(("first", "kind"), [("old", "sqlite"), ("new", "postgres")])
def test_a_worker_of_the_previous_release_redoes_the_named_calls_and_no_others(old, new, tmp_path, first):
    for side in (old, new):
        side.add_to_program(SALE)
    (tmp_path / "price").write_text("0")
    beginner = old if first == "old" else new
    beginner.start_worker()
    assert "nothing is free" in beginner.converge("submit", "sale", "--id", "A7", "--wait").stdout
    deadline = time.monotonic() + PATIENCE_SEC
    while "completed" not in new.converge("why", "A7~cleanup").stdout:
        assert time.monotonic() < deadline
    if beginner is new:
        new.end_worker()
        old.start_worker()
    before = keyed_effects_in(tmp_path)

    (tmp_path / "price").write_text("5")
    told = output_of(new.converge("retry", "A7", "--redo", "look_up:2", "--redo", "postage", "--yes", "--wait"))
    assert told.splitlines() == ["These came later, and run AGAIN if their arguments change: tell (2 calls).", "10"]
    after = keyed_effects_in(tmp_path)[len(before) :]
    assert [what for what, _, _ in after] == ["look up cup", "set aside cup", "postage", "bill 10"]
    assert {side for _, _, side in after} == {"old"}
    assert {key for _, key, _ in after}.isdisjoint(key for _, key, _ in before)
    assert "A7 --redo look_up:2 --redo postage" in output_of(old.converge("audit"))
    output_of(old.converge("task", "A7~2"))
    output_of(old.converge("store", "check"))
