"""What the tests of erasing a session or a user do to a store, and how they search it."""

from types import SimpleNamespace

from converge.coordination.retention import Retention, Sweeper
from converge.inspection import StoreView

THERE_AND_BACK = ["billing please", "wifi is down", "thanks", "billing again"]


def holding(store, text):
    """Return the kinds of records that have `text`."""
    return {key.partition(":")[0] for key in store.list("") if text in repr(store.get(key))}


def expire_tasks(store, failed_sec=0.0):
    now = max(each.changed_at for each in StoreView(store).tasks()) + 60
    clock = SimpleNamespace(time=lambda: now, monotonic=lambda: 0.0)
    store.delete("retention:turn")
    sweeper = Sweeper(store, Retention(completed_tasks_sec=0, failed_tasks_sec=failed_sec), clock=clock)
    while sweeper.step():
        pass


def copy(source, store):
    store.put_many({key: source.get(key) for key in source.list("")})
