"""What has filled a journal, for the error of a task that has reached `MAX_JOURNAL_BYTES`."""

from collections import Counter
lazy from collections.abc import Iterable

from converge.core.plain import repack
lazy from converge.coordination._journal import Entry

_MIB = 2**20
_MAX_NAMES = 3


def full_journal_text(entries: Iterable[Entry], max_bytes: int) -> str:
    """Return why a task fails whose journal has these `entries`. This packs every result, so it is slow."""
    calls: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    for entry in entries:
        if "result" in entry and not entry.get("fetched"):
            calls[entry["name"]] += 1
            sizes[entry["name"]] += len(repack(entry["result"]))

    text = f"the journal of a task can hold {max_bytes // _MIB} MiB"
    largest = [_describe_calls(name, calls[name], size) for name, size in sizes.most_common(_MAX_NAMES)]
    if largest:
        text += f", and its largest results are those of {', '.join(largest)}"
    return f"{text}; store large results elsewhere and return their keys, or split the work into several tasks"


def _describe_calls(name: str, count: int, size: int) -> str:
    calls = "1 call" if count == 1 else f"{count:,} calls"
    return f"{name!r:.80} ({calls}, {size / _MIB:.1f} MiB)"
