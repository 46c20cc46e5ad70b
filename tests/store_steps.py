"""A store that counts the records in each call of a node's store thread. Renewals and commits wait for such a step."""

import threading
from collections import Counter

from converge.extensions.storage.sqlite import SQLiteStore
from converge.runtime.node import Node


class SteppedStore(SQLiteStore):
    """Counts by the prefix of a key. What is done outside the store thread, as by the test, does not count."""

    def __init__(self, path, monkeypatch):
        super().__init__(path, durability="process")
        self.steps = []
        """For each step, how many records it has "read", "listed" and "written", by that word and the prefix."""
        self._current = threading.local()
        for name in ("run", "_run_ahead"):
            monkeypatch.setattr(Node, name, self._counting(getattr(Node, name)))

    def most(self, action, prefix):
        """Return the count of the largest step."""
        return max(step[action, prefix] for step in [*self.steps])

    def total(self, action, prefix):
        return sum(step[action, prefix] for step in [*self.steps])

    def get_versioned(self, key):
        self._count("read", [key])
        return super().get_versioned(key)

    def get_many(self, keys):
        found = super().get_many(keys)
        self._count("read", found)
        return found

    def changes(self, cursor=None, prefix=""):
        cursor, changes = super().changes(cursor, prefix)
        self._count("read", [change.key for change in changes])
        return cursor, changes

    def list(self, prefix=""):
        keys = super().list(prefix)
        self._count("listed", keys)
        return keys

    def compare_and_set_many(self, writes):
        writes = [*writes]
        self._count("written", [key for key, _, _ in writes])
        return super().compare_and_set_many(writes)

    def _count(self, action, keys):
        step = getattr(self._current, "step", Counter())
        step.update((action, key.partition(":")[0] + ":") for key in keys)

    def _counting(self, run):
        def counting_run(node, call, *args, **kwargs):
            def step():
                self._current.step = Counter()
                self.steps.append(self._current.step)
                try:
                    return call(*args, **kwargs)
                finally:
                    del self._current.step

            return run(node, step)

        return counting_run
