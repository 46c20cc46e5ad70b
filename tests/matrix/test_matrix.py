"""Each caller with each callee under each interruption: orders A and B are paid once, if need be after a stop.

The tables are `CALLERS` and `CALLEES` in the folder shop, `INTERRUPTIONS`, and `STOPS` and `EXCEPTIONS` in
expectations.py.
"""

import pytest

from tests.matrix.batches import all_batches, sample
from tests.matrix.expectations import assert_as_expected
from tests.matrix.shop.callees import CALLEES
from tests.matrix.shop.callers import CALLERS
from tests.releases import conftest

pytestmark = pytest.mark.fork_frameworks

postgres = conftest.postgres
address = conftest.address

SEED = 1
SAMPLED = ["kill_in", "deploy_in", "error_in", "error_after", "retry_in"]
ALL_BATCHES = all_batches()
on_sqlite = pytest.mark.parametrize("kind", ["sqlite"])


def small_sample(interruption):
    """A task's process imports all frameworks once more, which takes seconds. So only one batch has that caller."""
    callers = [name for name in CALLERS if name != "process_task" or interruption == "error_in"]
    return sample(interruption, SEED, callers)


@on_sqlite
@pytest.mark.parametrize("interruption", SAMPLED)
def test_a_sample_pays_each_order_once(interruption, address, tmp_path):
    batch = small_sample(interruption)
    assert_as_expected(batch, batch.run(tmp_path, address))


def test_the_sample_has_each_caller_and_each_callee():
    cells = [cell for interruption in SAMPLED for cell in small_sample(interruption).cells]
    assert {cell.caller_name for cell in cells} == CALLERS.keys()
    assert {cell.callee_name for cell in cells} == CALLEES.keys()


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["postgres"])
@pytest.mark.parametrize("interruption", [*SAMPLED, "kill_after", "approval_deploy"])
def test_so_does_a_sample_on_two_workers(interruption, address, tmp_path):
    batch = sample(interruption, SEED + 1)
    assert_as_expected(batch, batch.run(tmp_path, address, workers=2))


@pytest.mark.soak
@on_sqlite
@pytest.mark.parametrize("name", ALL_BATCHES)
def test_so_does_each_cell(name, address, tmp_path):
    batch = ALL_BATCHES[name]
    assert_as_expected(batch, batch.run(tmp_path, address))
