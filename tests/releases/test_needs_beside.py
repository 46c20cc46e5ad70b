"""The previous release leaves the record of warnings about effects alone, and can dismiss their need."""

import pytest

from tests.releases.side_by_side import SIDE_BY_SIDE, beside_the_previous_release, output_of

pytestmark = [*SIDE_BY_SIDE, beside_the_previous_release, pytest.mark.parametrize("kind", ["sqlite"])]

SHOP = """
from converge.app import App
from converge.runtime._work.job import Job

app = App()


@app.task
async def pay() -> None:
    Job.current().warn_of_effects("pay", "two calls share a key")


app.run(pay.submit())
"""


def test_the_previous_release_finds_no_damage_and_its_forget_resolves_the_need(old, new, address):
    (new.folder / "shop.py").write_text(SHOP, "utf-8")
    output_of(new.run("shop.py"))
    listed = output_of(new.converge("alerts"))
    task_id = listed.partition("`converge task ")[2].partition("`")[0]

    for side in (old, new):
        output_of(side.converge("store", "check"))
    output_of(old.converge("forget", task_id))
    assert "effect" not in output_of(new.converge("alerts"))
