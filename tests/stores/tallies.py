"""For tests of the tally of any store."""

from collections import Counter

from converge.core.store import tags_of


def counted(store):
    return Counter({tag: present for tag, (present, _) in store.tally().counts().items() if present})


def recounted(store):
    return Counter(filter(None, tags_of(store.changes(0, "task:")[1])))


def fill_in_tags(store):
    """Tag the tasks that have no tag now, as a worker does."""
    tally = store.tally()
    found = [(key, *each) for key, each in store.get_many(key for _, key in tally.untagged(0, 10**6)).items()]
    tally.set_tags({version: tag for (_, _, version), tag in zip(found, tags_of(found), strict=True)})
