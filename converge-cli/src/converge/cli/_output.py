"""Output of the commands: JSON, and text without control characters."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING, Final

import click

if TYPE_CHECKING:
    from rich.console import Console

    from converge.core.plain import Plain

__all__ = ["console", "is_in_foreground", "print_json", "printable", "readable_json"]


_UNBROKEN: Final = 10_000


def console(*, stderr: bool = False) -> Console:
    """A console as wide as the terminal; without a terminal, lines are not wrapped."""
    from rich.console import Console  # here: most commands need none

    found = Console(stderr=stderr)
    return found if found.is_terminal else Console(stderr=stderr, width=_UNBROKEN)


def is_in_foreground() -> bool:
    """Whether standard error is the terminal of this process, and no other job has it now."""
    if not hasattr(os, "tcgetpgrp"):  # Windows has no background jobs
        return os.isatty(2)
    try:
        return os.tcgetpgrp(2) == os.getpgrp()
    except OSError:
        return False


def printable(text: str, *, lines: bool = False) -> str:
    r"""`text` with control characters escaped, such as `\x1b`, so that it cannot control a terminal.

    With `lines`, line breaks are kept.
    """
    return "".join(
        letter if letter.isprintable() or (lines and letter == "\n") else ascii(letter)[1:-1] for letter in text
    )


def print_json(value: object) -> None:
    """Print `value` as ASCII JSON, for scripts."""
    click.echo(json.dumps(value, indent=2, allow_nan=False))


def readable_json(value: Plain) -> str:
    """`value` as indented JSON that a person reads; bytes are written as `converge.core.plain` does."""
    from converge.core.plain import to_json  # here: most commands print no values

    text = json.dumps(to_json(value), indent=2, allow_nan=False, ensure_ascii=False)
    # Unprintable characters occur only inside strings, where JSON escapes are valid.
    return "".join(letter if letter.isprintable() or letter == "\n" else json.dumps(letter)[1:-1] for letter in text)
