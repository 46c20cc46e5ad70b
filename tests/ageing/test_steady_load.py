"""Under a steady load and the default retention, a store stops growing, except as the manual says."""

import asyncio
import re
import time
from collections import Counter
from pathlib import Path

import pytest

from converge.app import App
from converge.extensions.storage.memory import MemoryStore
from converge.testing.simulation import run_in_virtual_time
from tests.ageing.shop import DAY, Shop

MANUAL = Path(__file__).parents[2] / "docs/reference/retention.md"
KEPT_IN_30_DAYS = {
    "event:": 10,  # of the workflow that never ends, which gets one every third day
    "stream:": 10,  # and emits one item for it
    "agent-session:": 20,  # the facts of ten users, which stay for a year, and the states that a function has saved
    "grant-session:": 20,  # and lead `forget --user` to those
    "conversation:": 4,  # two agents without a name, in two processes
    "agent-key:": 2,  # the member of the pool has a new key in each of those
    "usage:": 21,  # the ledger keeps a record for each user and month
}


def count_by_kind(store):
    return Counter(key.partition(":")[0] + ":" for key in store.list())


def copy_of(store):
    """Return a store with the same records. If a process runs on `store`, that is what its crash would leave."""
    records = store.get_many(store.list())
    oldest_first = sorted(records, key=lambda key: records[key][1])
    copy = MemoryStore()
    copy.put_many({key: records[key][0] for key in oldest_first})
    return copy


async def skip_to(moment):
    """Let the clock jump, which spares the polls of a day, and give retention the time to catch up."""
    time.sleep(moment - time.time())  # noqa: ASYNC251  # in virtual time
    await asyncio.sleep(15)


async def run_shop_for_90_days():
    """Return the counts after each day. A process works for 15 days, and then stops or crashes, in turn."""
    store = MemoryStore()
    began = time.time()
    counts = {}
    for first_day in range(0, 90, 15):
        shop = Shop(App(store, transport="store"))
        async with shop.app:
            for day in range(first_day, first_day + 15):
                async with asyncio.timeout(600):
                    await shop.do_business(day)
                await asyncio.sleep(10)  # for what nobody awaits, such as cleanups and subscribers
                await skip_to(began + (day + 1) * DAY)
                counts[day + 1] = count_by_kind(store)
            if first_day % 30 == 0:
                store = copy_of(store)
    return counts


@pytest.fixture(scope="module")
def counts():
    return run_in_virtual_time(run_shop_for_90_days())


@pytest.mark.guarantee("Retention holds up no work")
def test_only_the_records_that_are_kept_grow_from_day_60_to_day_90(counts):
    assert dict(counts[90] - counts[60]) == KEPT_IN_30_DAYS


def test_the_load_leaves_records_of_each_feature(counts):
    of_tasks = "task input child find failure task-due task-needs task-slots task-turn task-schedule"
    of_workflows = "journal event stream memo"
    of_agents = "agent-session approval budget grant-refusals grant-revoked grant-total dead-letter"
    of_teams = "auction ballot mailbox topic-subscription"
    kinds = {f"{name}:" for name in f"{of_tasks} {of_workflows} {of_agents} {of_teams}".split()}
    assert kinds - counts[90].keys() == set()


def test_the_manual_lists_each_kind_that_is_kept():
    section = MANUAL.read_text(encoding="utf-8").partition("## What is kept for good")[2].partition("\n#")[0]
    listed = set(re.findall(r"`([a-z-]+:)", section))
    assert KEPT_IN_30_DAYS.keys() - listed == set()
