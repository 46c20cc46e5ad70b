"""Each charge is in the ledger once, whatever happens to its commit, and an erased name stays erased."""

import asyncio
import random
import time
from datetime import UTC, date, datetime

import pytest

from converge.app import App, report_spending
from converge.coordination._retention.allowance import Allowance
from converge.coordination._usage.erasure import erase_name
from converge.coordination._usage.old_records import fold_old_records
from converge.coordination._usage.reader import money_rates, read_spending, read_usage
from converge.coordination._usage.records import Amounts, Charge
from converge.coordination._usage.writer import ChargeWriter
from converge.core._lineage import digest
from converge.core._migrations.records import MIGRATIONS
from converge.core._store.format import migrate, raise_format
from converge.core.errors import OutcomeUnknown, StoreCorruption
from converge.core.plain import pack
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, Usage
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import Activity, StoreView, unreadable_records
from converge.testing.simulation import run_in_virtual_time

pytestmark = pytest.mark.quick

DAY = 86_400
JANUARY_30 = datetime(2027, 1, 30, 12, tzinfo=UTC).timestamp()
PRICES = {"input_price": 1000.0, "output_price": 0.0}  # a dollar for 1,000 tokens


class Moment:
    def __init__(self, at):
        self.at = at

    def time(self):
        return self.at


class UnreliableStore(MemoryStore):
    """With the `chance` of a failure, a batch of writes is stored in part, and its answer is lost."""

    chance = None

    def compare_and_set_many(self, writes):
        writes = [*writes]
        if self.chance is not None and self.chance.random() < 0.3:
            super().compare_and_set_many(writes[: self.chance.randint(0, len(writes))])
            raise OutcomeUnknown("the store", "the connection was lost")
        return super().compare_and_set_many(writes)


def charge(at, user="ann", tenant="acme", granted_at=None):
    return Charge(
        at, "desk", "m", Amounts(1, 10, 2, 0, 10**9), "t", user, tenant, at if granted_at is None else granted_at
    )


def usage(store, by=(), now=JANUARY_30 + 100 * DAY, since=date(2027, 1, 1), until=None, **only):
    rows = read_usage(store, now, by, since, until, only)
    return {tuple(row[group] for group in ([by] if isinstance(by, str) else by)): row["requests"] for row in rows}


def fold(store, at, most_steps=10_000):
    allowance = Allowance()
    for _, _ in zip(range(most_steps), fold_old_records(store, Moment(at), allowance), strict=False):
        allowance.renew()


def dump(store):
    return pack({key: store.get(key) for key in store.list("usage:")})


def take_over(store):
    raise_format(store)
    migrate(store, len(MIGRATIONS))


def stored(store, *charges):
    writer = ChargeWriter(store)
    for one in charges:
        writer.add(one)
    writer.flush()
    return writer


def test_rows_are_by_any_labels_and_until_is_not_included():
    store = MemoryStore()
    stored(
        store,
        charge(JANUARY_30),
        charge(JANUARY_30 + 2 * DAY),
        charge(JANUARY_30, "al"),
        charge(JANUARY_30, None, None),
    )
    assert usage(store, ["month", "user"]) == {
        ("2027-01", "al"): 1,
        ("2027-01", "ann"): 1,
        ("2027-01", None): 1,
        ("2027-02", "ann"): 1,
    }
    assert usage(store, "day", until=date(2027, 2, 1), tenant="acme") == {("2027-01-30",): 2}
    assert usage(store, user="ann") == {(): 2}
    (row,) = read_usage(store, JANUARY_30 + 3 * DAY, (), None, None, {})
    assert row == {"requests": 1, "input_tokens": 10, "output_tokens": 2, "unpriced": 0, "money": 1.0}


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"by": "users"}, "cannot be grouped by 'users'. Did you mean"),
        ({"since": datetime.now(UTC)}, "must be dates"),
        ({"since": date(2027, 1, 1), "until": date(2027, 1, 1)}, "must be after since"),
        ({"user": 42}, "user must be a text"),
        ({"user": "\udcff"}, "the user has a lone surrogate"),
        ({"model": "m" * 5_000}, "the model has 5000 bytes"),
        ({"tenant": ""}, "the tenant cannot be empty"),
        ({"since": ""}, "must be dates"),
        ({"by": None}, "by must be a text or a list"),
        ({"tenant": None}, "tenant cannot be None"),
        ({"customer": "acme"}, "no argument .customer."),
    ],
)
def test_a_bad_question_is_refused(arguments, text):
    with pytest.raises((TypeError, ValueError), match=text):
        App("memory").usage(**arguments)


@pytest.mark.parametrize(
    ("since", "until", "rows"), [(date.min, date.max, {(): 1}), (date.max, None, {}), (date.min, date(2, 1, 1), {})]
)
def test_the_ends_of_the_calendar_are_dates_like_any_other(since, until, rows):
    store = MemoryStore()
    take_over(store)
    stored(store, charge(JANUARY_30))
    assert usage(store, since=since, until=until) == usage(store, since=since, until=until, tenant="acme") == rows


@pytest.mark.parametrize("damaged", [{"lines": 5}, {"id": "a", "lines": [[["2027-01-30"], [1, 1, 1, 0, 0, 0]]]}])
def test_a_damaged_record_is_reported_and_never_makes_a_bill_too_low(damaged):
    store = MemoryStore()
    stored(store, charge(JANUARY_30))
    assert [*unreadable_records(store)] == []
    (key,) = store.list("usage:user:")
    store.put(key, damaged)
    with pytest.raises(StoreCorruption, match="too low"):
        usage(store)
    assert [error.key for error in unreadable_records(store)] == [key]
    assert [*App(store).tasks.forget_user("ann")[2]] == [key]


@pytest.mark.parametrize("seed", range(25))
def test_lost_answers_folds_and_erasures_change_no_amount(seed):
    chance, store, now = random.Random(seed), UnreliableStore(), JANUARY_30
    take_over(store)
    writers = [ChargeWriter(store) for _ in range(3)]
    right = {("acme",): 0, ("bolt",): 0}
    for _ in range(150):
        now += chance.choice([1, 1, 700, 4_000, DAY])
        writer = chance.choice(writers)
        store.chance = chance
        try:
            match chance.choice(["charge", "charge", "charge", "fold", "erase"]):
                case "charge":
                    user, tenant = chance.choice([("ann", "acme"), ("al", "acme"), ("bob", "bolt")])
                    writer.add(charge(now, user, tenant))
                    right[tenant,] += 1
                    writer.flush()
                case "fold":
                    fold(store, now, chance.choice([2, 4, 100]))
                case "erase":
                    erase_name(store, "ann", now)
        except OutcomeUnknown:
            store.chance = None
            writer.flush()
        store.chance = None
        assert {tenant: usage(store, "tenant", now).get(tenant, 0) for tenant in right} == right
        assert {(tenant,): usage(store, now=now, tenant=tenant).get((), 0) for (tenant,) in right} == right
    assert [row["requests"] for row in read_spending(store)] == [sum(right.values())]

    erase_name(store, "ann", now)
    for hours in range(72, 80):
        fold(store, now + hours * 3_600)
    assert usage(store, "tenant", now) == right
    assert (b"ann" in dump(store), digest("ann").encode() in dump(store)) == (False, False)
    assert {key.rpartition(":")[2] for key in store.list("usage:")} == {"all"}


@pytest.mark.parametrize("has_record", [True, False])
def test_a_late_charge_keeps_its_amount_and_not_the_name_but_a_user_may_come_back(has_record):
    store = MemoryStore()
    writer = stored(store, *([charge(JANUARY_30)] if has_record else []))
    erase_name(store, "ann", JANUARY_30 + 10)
    for seconds in (11, 12):
        writer.add(charge(JANUARY_30 + seconds, granted_at=JANUARY_30))
        writer.flush()
        assert b"ann" not in dump(store)
    writer.add(charge(JANUARY_30 + 20))
    writer.flush()
    assert usage(store, ["tenant", "user"]) == {("acme", "ann"): 1, ("acme", None): 2 + has_record}


def test_the_chart_of_a_day_outlasts_a_fold():
    store = MemoryStore()
    stored(store, *(charge(JANUARY_30 + hours * 3_600 + 90) for hours in range(10)))
    now = JANUARY_30 + 10 * 3_600
    before = money_rates(store, now, last_hour=False), read_spending(store)
    for minutes in (0, 20):
        fold(store, now + 60 * minutes)
    assert (money_rates(store, now, last_hour=False), read_spending(store)) == before
    assert sum(before[0].values()) == 10
    assert len(store.list("usage:agent:")) == 3


def test_what_an_agent_spent_before_the_ledger_is_its_opening_balance_and_on_no_bill():
    store = MemoryStore()
    balance = {"since": 5.0, "requests": 3, "input_tokens": 30, "output_tokens": 6, "unpriced": 0, "money": 0.5}
    store.put("spending:desk", balance | {"checkpoints": []})
    stored(store, charge(JANUARY_30))
    (row,) = read_spending(store)
    assert (row["requests"], row["money"], row["since"], usage(store)) == (4, 1.5, 5.0, {(): 1})


class CountingStore(MemoryStore):
    """Counts the commits that have only records of the ledger."""

    commits_of_their_own = 0

    def compare_and_set_many(self, writes):
        writes = [*writes]
        self.commits_of_their_own += all(write.key.startswith(("usage:", "cost:")) for write in writes) and bool(writes)
        return super().compare_and_set_many(writes)


def test_a_turn_makes_no_commit_for_its_charges_which_outlive_its_task():
    store = CountingStore()
    app = App(store)
    model = ScriptedProvider(lambda _: Reply("Fine.", usage=Usage(input_tokens=1000, output_tokens=0)))
    desk = app.add("desk", LLMAgent, model, budget=PRICES)

    async def main():
        async with app.workers():
            for _ in range(5):
                handle = desk.options(user="ann", tenant="acme", session="1").submit("Hello.")
                await handle
                await asyncio.sleep(0.3)
            view = StoreView(store)
            assert Activity(view).cost(view.task(handle.id)) == 1
        app.tasks.forget_ended(-1)
        return app.usage(by=["tenant", "user", "agent"], since=date(2000, 1, 1))

    (row,) = run_in_virtual_time(main())
    assert (row["tenant"], row["user"], row["agent"], row["money"]) == ("acme", "ann", "desk", 5)
    assert (store.commits_of_their_own, store.list("cost:"), store.list("task:")) == (0, [], [])


def test_a_charge_goes_alone_during_a_long_tool_and_workers_fold_it_later():
    store = CountingStore()
    app = App(store)

    @app.task
    async def think() -> None:
        report_spending(1, 1, 0.5, model="m")
        await asyncio.sleep(30)

    async def main():
        async with app.workers():
            think.options(user="ann").submit()
            await asyncio.sleep(1.1)
            assert (store.commits_of_their_own, [row["money"] for row in StoreView(store).usage()]) == (1, [0.5])
            await asyncio.sleep(60)
            for _ in range(4):
                time.sleep(DAY)  # noqa: ASYNC251  # in virtual time, this spares the polls of a day
                await asyncio.sleep(100)

    run_in_virtual_time(main())
    assert [key.rpartition(":")[2] for key in store.list("usage:")] == ["all", "all"]
