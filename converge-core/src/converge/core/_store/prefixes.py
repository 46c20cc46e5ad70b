"""The one prefix under which a store finds the keys of several."""

lazy from collections.abc import Collection


def common_start(prefixes: Collection[str]) -> str:
    """Return the longest text with which all `prefixes` begin."""
    # Whatever the first and the last in sorted order share, those between them share too.
    first = min(prefixes, default="")
    last = max(prefixes, default="")
    for index, character in enumerate(first):
        if character != last[index]:
            return first[:index]
    return first
