"""A journal follows a rule only if all its pages do."""

import pytest

from converge.coordination._journal import JournalLog
from converge.core._migrations.journal_rules import OWN_KEYS, OWN_KEYS_FOR_INFERRED, RUN_HISTORY, Rule
from converge.core._store.task_layout import JOURNAL, owned
from converge.extensions.storage.memory import MemoryStore

PREFIX = owned(JOURNAL, "order")
RULES = [OWN_KEYS, RUN_HISTORY, OWN_KEYS_FOR_INFERRED, Rule(since="0.10")]


def journal_of(*releases):
    """Return a store with one page of each release. The page of None names no release."""
    store = MemoryStore()
    for number, release in enumerate(releases):
        named = {} if release is None else {"release": release}
        store.put(f"{PREFIX}{number}", {"by": ["order", 1], "calls": [], **named})
    return store


def read(store):
    log = JournalLog(store, "order")
    log.read()
    return log


@pytest.mark.parametrize(
    ("releases", "rule_count"),
    [
        ([], 4),
        ([None], 0),
        (["0.7"], 1),
        (["0.8"], 2),
        (["0.9"], 3),
        (["0.10"], 4),
        (["0.11"], 4),
        (["0.12"], 4),
        (["0.9", "0.10"], 3),
        (["0.10", "0.7", "0.9"], 1),
    ],
)
def test_a_journal_follows_the_rules_of_its_oldest_page(releases, rule_count):
    log = read(journal_of(*releases))
    assert [*map(log.follows, RULES)] == [True] * rule_count + [False] * (len(RULES) - rule_count)


def test_a_new_page_names_this_release():
    store = journal_of()
    read(store).append("order", 1, [])
    assert store.get(f"{PREFIX}0")["release"] == "0.11"


def test_a_journal_follows_all_rules_after_a_restart():
    store = journal_of(None)
    log = read(store)
    log.restart("order", 1, {"at": 0.0, "events": {}}, "salt")
    assert all(map(log.follows, RULES))
    assert all(map(read(store).follows, RULES))
