"""No charge stops another commit, and none is lost in silence."""

import pytest

from converge.coordination._usage.records import Amounts
from converge.coordination.task_manager import TaskManager
from converge.core.errors import StoreError
from converge.core.plain import pack
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import StoreView, unreadable_records
from tests.core.coordination.test_usage_ledger import DAY, JANUARY_30, charge, fold, take_over, usage

pytestmark = pytest.mark.quick

CHARGE = charge(JANUARY_30)


class RefusingStore(MemoryStore):
    """Refuses each commit with a record above 64 kB, or with a key that begins with `refused`."""

    refused = ()

    def compare_and_set_many(self, writes):
        if any(write.key.startswith(self.refused) or len(pack(write.value)) > 64_000 for write in writes):
            raise StoreError("refused")
        return super().compare_and_set_many(writes)


@pytest.fixture
def tasks():
    store = RefusingStore()
    take_over(store)
    return TaskManager(store)


def commit_with(tasks, *charges):
    for entered in charges:
        tasks._tasks.charges.add(entered)
    task = Task(objective="Work.")
    tasks.submit(task)
    assert tasks.store.get(f"task:{task.id}") is not None


@pytest.mark.parametrize("label", ["user", "tenant", "agent"])
def test_odd_names_are_billed_and_stay_apart(tasks, label):
    names = ["a\ud83d", "a\ud83e", "a\0", "ü" * 100_000 + "1", "ü" * 100_000 + "2"]
    commit_with(tasks, *(CHARGE._replace(**{label: name}) for name in names))
    billed = [name for (name,) in usage(tasks.store, label)]
    assert [usage(tasks.store, **{label: name}) for name in billed] == [{(): 1}] * len(names)


def test_a_charge_that_no_store_could_hold_is_refused_at_once(tasks):
    with pytest.raises(TypeError, match="does not fit in 64 bits"):
        commit_with(tasks, CHARGE._replace(amounts=Amounts(1, 2**70)))
    commit_with(tasks, CHARGE)
    assert usage(tasks.store) == {(): 1}


def test_sums_beyond_64_bits_are_exact_before_and_after_a_fold(tasks):
    huge = CHARGE._replace(amounts=Amounts(1, 2**62))
    for day in (0, 0, 1):
        commit_with(tasks, *[huge._replace(at=JANUARY_30 + day * DAY)] * 3)
    for hours in range(96, 99):
        assert [row["input_tokens"] for row in StoreView(tasks.store).spending()] == [9 * 2**62]
        assert usage(tasks.store, tenant="acme") == {(): 9}
        fold(tasks.store, JANUARY_30 + hours * 3_600)
    assert {key.rpartition(":")[2] for key in tasks.store.list("usage:")} == {"all"}
    assert [*unreadable_records(tasks.store)] == []


def test_a_great_many_model_names_make_no_record_large(tasks, monkeypatch):
    monkeypatch.setattr("converge.coordination._usage.old_records._MAX_LINES", 150)
    commit_with(tasks, *(CHARGE._replace(model=f"{number:256}") for number in range(1_000)))
    fold(tasks.store, JANUARY_30 + 5 * DAY)
    assert len(usage(tasks.store, "model", tenant="acme")) == 1_000


@pytest.mark.parametrize("refused", ["usage:user:", "usage:tenant:", "usage:agent:", "cost:"])
def test_a_charge_that_the_store_refuses_waits_and_is_billed_once(tasks, refused):
    tasks.store.refused = refused
    for _ in range(2):
        commit_with(tasks, CHARGE)
    with pytest.raises(StoreError, match="refused"):
        tasks._tasks.charges.flush()
    tasks.store.refused = ()
    tasks._tasks.charges.flush()
    assert usage(tasks.store, tenant="acme") == {(): 2}
    assert [row["requests"] for row in StoreView(tasks.store).spending()] == [2]
    assert len(tasks.store.list("usage:tenant:")) == 1


@pytest.mark.parametrize("damaged", [7, {"id": "a", "lines": []}, {"id": "a", "lines": [7], "last_charge": 1}])
def test_later_charges_go_on_beside_damaged_records(tasks, damaged):
    commit_with(tasks, CHARGE)
    keys = tasks.store.list("usage:user:") + tasks.store.list("usage:agent:")
    tasks.store.put_many(dict.fromkeys(keys, damaged))
    for _ in range(2):
        commit_with(tasks, CHARGE)
    fold(tasks.store, JANUARY_30 + 5 * DAY)
    tasks.store.delete_many(keys)
    assert usage(tasks.store, tenant="acme") == {(): 2}
