"""The report of `converge backtest`."""

from __future__ import annotations

import json
import re
from collections import Counter
from difflib import SequenceMatcher
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TextIO

import click

from converge.cli._output import counted, printable
from converge.core.text import shorten_ids

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

_VERDICTS: Final = {
    "same": "the same",
    "accepted": "with an accepted answer",
    "skipped": "skipped",
    "words": "in other words (not judged)",
    "answer": "with another answer",
    "calls": "with other calls",
}
"""The worst last, which is where a terminal leaves the reader."""
_CONTEXT_CHARS: Final = 40  # on each side of a change
_MAX_COMPARED_WORDS: Final = 3_000  # the comparison takes quadratic time
_MAX_CHANGE_CHARS: Final = 1_000
_MAX_NOTE_CHARS: Final = 1_000
_MAX_NOTES: Final = 20


class _Piece(NamedTuple):
    text: str
    is_changed: bool


class Report:
    """Prints JSON as the verdicts come, and text at the end."""

    def __init__(self, out: TextIO, *, as_json: bool) -> None:
        self.counts: Counter[str] = Counter()
        self._out = out
        self._as_json = as_json
        self._kept: list[dict[str, Any]] = []  # only those that are printed
        self._chosen_count: int | None = None
        self._totals: Any = None
        self._untried: Collection[str] = ()

    @property
    def exit_code(self) -> int:
        """1 if an effect or a result differs, or else 2 unless tasks were found and all were compared."""
        if self.counts["calls"] or self.counts["answer"]:
            return 1
        return 2 if self.counts["skipped"] or not self.counts.total() else 0

    def begin(self, chosen_count: int, totals: object, untried: Collection[str]) -> None:
        """Take the number of tasks, the `totals` that the backtest keeps, and the agents that it leaves out."""
        self._chosen_count = chosen_count
        self._totals = totals
        self._untried = untried

    def add(self, verdict: dict[str, Any]) -> None:
        """Take the verdict on one task."""
        self.counts[verdict["verdict"]] += 1
        if self._as_json:
            click.echo(json.dumps(verdict, default=_as_json_text), self._out)
        elif verdict["notes"] or verdict["verdict"] not in ("same", "accepted"):
            self._kept.append(verdict)

    def finish(self) -> None:
        """Print what has not been printed. Beside JSON, the totals go to standard error."""
        order = [*_VERDICTS]
        for verdict in sorted(self._kept, key=lambda verdict: order.index(verdict["verdict"])):
            for line in self._lines_of(verdict):
                click.echo(line, self._out)
        for line in self._summary():
            click.echo(printable(line), None if self._as_json else self._out, err=self._as_json)

    def _lines_of(self, verdict: dict[str, Any]) -> Iterator[str]:
        yield click.style(printable(f"{shorten_ids(verdict['id'])} {verdict['title']}"), bold=True)
        notes = verdict["notes"]
        prefix = "skipped: " if verdict["verdict"] == "skipped" else ""
        for note in notes[:_MAX_NOTES]:
            yield printable(f"  {prefix}{_cut(note, _MAX_NOTE_CHARS)}")
        if notes[_MAX_NOTES:]:
            yield f"  and {len(notes) - _MAX_NOTES:,} more; --json has all"
        before = verdict["before"]
        after = verdict["after"]
        if after is not None and before != after:
            old, new = _diff_pieces(_as_text(before), _as_text(after))
            yield from self._highlight_changes("-", old, "red")
            yield from self._highlight_changes("+", new, "green")

    def _highlight_changes(self, sign: str, pieces: list[_Piece], colour: str) -> Iterator[str]:
        """Yield a line whose changes have a colour, or without a terminal, have carets below them."""
        styled = (click.style(text, fg=colour, bold=True) if is_changed else text for text, is_changed in pieces)
        yield f"  {sign} {''.join(styled)}"
        has_both = len({piece.is_changed for piece in pieces if piece.text.strip()}) > 1
        if has_both and not self._out.isatty():
            carets = "".join(("^" if is_changed else " ") * len(text) for text, is_changed in pieces)
            yield f"    {carets}".rstrip()

    def _summary(self) -> Iterator[str]:
        tried = self.counts.total()
        parts = [f"{self.counts[verdict]:,} {words}" for verdict, words in _VERDICTS.items() if self.counts[verdict]]
        if self._chosen_count == 0:
            yield "No finished task of a workflow or a model agent of this program was found."
        elif tried != self._chosen_count:
            of_all = "" if self._chosen_count is None else f" of {self._chosen_count:,}"
            yield f"Stopped after {counted(tried, 'task')}{of_all}{': ' if parts else ''}{', '.join(parts)}."
        else:
            yield f"{counted(tried, 'task')}: {', '.join(parts)}."

        totals = self._totals
        if totals is not None and (totals.requests or totals.unsent_requests):
            unsent = f"{totals.unsent_requests:,} unchanged {'one was' if totals.unsent_requests == 1 else 'ones were'}"
            yield f"Models: {counted(totals.requests, 'request')} {_cost_of(totals)}; {unsent} not sent."
        if totals is not None and totals.not_run:
            yield f"Not run, so changes in them are not tested: {', '.join(sorted(totals.not_run))}."
        if self._untried:
            yield f"Not tried: the tasks of {', '.join(sorted(self._untried))}. With --name, the report says why."


def _cost_of(totals: Any) -> str:  # noqa: ANN401  # core's `Totals`
    if totals.has_unknown_cost and not totals.cost:
        return "at no known price"
    digits = 4 if 0 < totals.cost < 0.01 else 2
    return f"for {'at least ' if totals.has_unknown_cost else ''}${totals.cost:.{digits}f}"


def _as_text(ending: dict[str, Any]) -> str:
    return printable(f"fails: {ending['error']}" if "error" in ending else repr(ending["result"]))


def _as_json_text(value: object) -> str:
    """Return the text for bytes, a number with exact digits, or the mark of a hidden input."""
    return repr(value) if isinstance(value, bytes) else str(value)


def _diff_pieces(before: str, after: str) -> tuple[list[_Piece], list[_Piece]]:
    """Return both texts in pieces. A long stretch that they share is shortened, so that each change is in view."""
    old_words = re.findall(r"\w+|\W", before)
    new_words = re.findall(r"\w+|\W", after)
    is_long = max(len(old_words), len(new_words)) > _MAX_COMPARED_WORDS
    old: list[_Piece] = []
    new: list[_Piece] = []
    matcher = SequenceMatcher(None, old_words, new_words, autojunk=is_long)
    for change, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if change == "equal":
            shared = _Piece(_elide_middle("".join(old_words[old_start:old_end])), is_changed=False)
            old.append(shared)
            new.append(shared)
        else:
            old.append(_Piece(_cut("".join(old_words[old_start:old_end]), _MAX_CHANGE_CHARS), is_changed=True))
            new.append(_Piece(_cut("".join(new_words[new_start:new_end]), _MAX_CHANGE_CHARS), is_changed=True))
    return old, new


def _elide_middle(text: str) -> str:
    if len(text) <= 3 * _CONTEXT_CHARS:
        return text
    return f"{text[:_CONTEXT_CHARS].rstrip()} … {text[-_CONTEXT_CHARS:].lstrip()}"


def _cut(text: str, max_chars: int) -> str:
    return text if len(text) <= max_chars else f"{text[: max_chars - 1]}…"
