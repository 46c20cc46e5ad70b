"""A tenant's bill and a user's erasure read only their own part of the ledger, also of one that 0.10 has stored."""

from collections import Counter
from contextlib import suppress
from datetime import date
from enum import StrEnum

import pytest

from converge.app import App, report_spending
from converge.coordination._usage.erasure import erase_name
from converge.core._lineage import digest
from converge.core.errors import OutcomeUnknown, StoreCorruption
from converge.core.plain import pack
from converge.dashboard._pages import Pages
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.coordination.test_usage_ledger import DAY, JANUARY_30, charge, dump, fold, stored, take_over, usage

pytestmark = pytest.mark.quick

LAST_YEAR = JANUARY_30 - 365 * DAY


class CountingStore(SQLiteStore):
    """Counts what is `read` of the ledger."""

    def __init__(self, path):
        super().__init__(path, "process")
        self.read = Counter()

    def list(self, prefix=""):
        return self._count_keys(super().list(prefix))

    def _list_page(self, prefix, after, limit):
        return self._count_keys(super()._list_page(prefix, after, limit))

    def _count_keys(self, keys):
        self.read["keys"] += sum(key.startswith("usage:") for key in keys)
        return keys

    def get_many(self, keys):
        found = super().get_many(keys)
        values = [value for key, (value, _) in found.items() if key.startswith("usage:")]
        self.read.update(records=len(values), bytes=sum(len(pack(value)) for value in values))
        return found


def remove_index(store):
    """Leave the ledger as 0.10 has stored it."""
    store.delete_many(store.list("usage:tenant:"))


def fill(store, users):
    """Enter a call for each user, in tenants of ten."""
    stored(store, *(charge(LAST_YEAR, f"user{number}", f"tenant{number // 10}") for number in range(users)))


@pytest.mark.parametrize("is_of_old_release", [False, True])
@pytest.mark.parametrize("users", [1_000, pytest.param(10_000, marks=pytest.mark.slow)])
def test_a_tenants_bill_reads_as_much_among_many_users_as_among_few(tmp_path, users, is_of_old_release):
    reads = []
    for count in (users // 10, users):
        with CountingStore(tmp_path / f"{count}.db") as store:
            fill(store, count)
            if is_of_old_release:
                remove_index(store)
            take_over(store)
            store.read.clear()
            rows = App(store).usage(tenant="tenant3", by="user", since=date.min)
            assert [(row["user"], row["money"]) for row in rows] == [(f"user{number}", 1) for number in range(30, 40)]
            assert "10 calls" in Pages(store).render("usage", {"month": "2026-01", "tenant": "tenant3"})
            reads.append(store.read)
    assert reads[0] == reads[1]
    assert reads[0]["records"] == 20


def test_an_erasure_lists_its_users_keys_and_one_more_of_each_month(tmp_path):
    with CountingStore(tmp_path / "run.db") as store:
        fill(store, 200)
        stored(store, *(charge(at) for at in (0, LAST_YEAR, JANUARY_30 + 9_000 * DAY)))
        App(store).tasks.forget_user("ann")
        # It searches twice, in case a fold has moved the name.
        assert store.read["keys"] == 2 * (3 + 3)
        assert b"ann" not in dump(store)


def test_a_tenants_bill_does_not_read_the_erased_users_of_others(tmp_path):
    with CountingStore(tmp_path / "run.db") as store:
        take_over(store)
        stored(store, charge(JANUARY_30), charge(JANUARY_30, "bob", "bolt"))
        for user in ("ann", "bob"):
            erase_name(store, user, JANUARY_30)
        for hours in range(3):
            fold(store, JANUARY_30 + hours * 3_600)
        assert usage(store, "user", tenant="acme") == {(None,): 1}
        assert [len(store.get(key)["lines"]) for key in store.list("usage:user:")] == [1, 1]


class KilledStore(MemoryStore):
    """Its writer is killed after `commits_left` more commits of the index."""

    commits_left = -1

    def put_many(self, items):
        if self.commits_left == 0:
            raise OutcomeUnknown("killed")
        self.commits_left -= 1
        super().put_many(items)


@pytest.mark.parametrize("commits", range(4))
def test_the_bills_of_an_old_ledger_are_right_before_during_and_after_its_migration(monkeypatch, commits):
    monkeypatch.setattr("converge.core._migrations.records._ENTRIES_IN_A_COMMIT", 2)
    store = KilledStore()
    stored(store, charge(JANUARY_30 - 5 * DAY), charge(JANUARY_30), charge(JANUARY_30, None))
    stored(store, charge(JANUARY_30, "al"), charge(JANUARY_30, "al", "bolt"), charge(JANUARY_30, "cy", None))
    # Now one record is merged, and not deleted yet.
    fold(store, JANUARY_30)
    remove_index(store)
    right = [{("al",): 1, ("ann",): 2, (None,): 1}, {("al",): 1}]

    def bills():
        return [usage(store, "user", tenant=tenant) for tenant in ("acme", "bolt")]

    assert bills() == right
    store.commits_left = commits
    with suppress(OutcomeUnknown):
        take_over(store)
    assert bills() == right
    store.commits_left = -1
    take_over(store)
    for hours in range(72, 75):
        assert bills() == right
        fold(store, JANUARY_30 + hours * 3_600)

    erase_name(store, "al", JANUARY_30)
    for hours in range(75, 79):
        fold(store, JANUARY_30 + hours * 3_600)
    assert bills() == [{("ann",): 2, (None,): 2}, {(None,): 1}]
    assert digest("al").encode() not in dump(store)


def test_an_old_record_that_is_damaged_fails_each_tenants_bill_until_it_is_restored():
    store = MemoryStore()
    stored(store, charge(JANUARY_30))
    remove_index(store)
    (key,) = store.list("usage:user:")
    backup = store.get(key)
    store.put(key, "damaged")
    take_over(store)
    with pytest.raises(StoreCorruption, match="too low"):
        usage(store, tenant="acme")
    store.put(key, backup)
    assert (usage(store, tenant="acme"), usage(store, tenant="bolt")) == ({(): 1}, {})


def test_an_agent_whose_name_no_bill_could_have_is_refused():
    with pytest.raises(ValueError, match="the name has a lone surrogate"):
        App("memory").add("\udcff", "llm")


def test_a_tenant_may_be_a_member_of_an_enum():
    app = App("memory")
    acme = StrEnum("Tenant", ["acme"]).acme

    @app.task
    async def think() -> None:
        report_spending(1, 1, 0.5, model="m")

    async def main():
        await think.options(tenant=acme).submit()

    app.run(main())
    assert [row["tenant"] for row in app.usage(tenant=acme, by="tenant")] == ["acme"]
