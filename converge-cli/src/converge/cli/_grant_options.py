"""The options `--user`, `--tenant`, `--may` and `--expires` of `converge submit`."""

from functools import wraps
from typing import Any, Final
lazy from collections.abc import Callable

import click

from converge.cli._options import json_value
from converge.cli._output import printable, shell_quoted
from converge.ops._text import parse_duration

_OPTIONS: Final = {
    "user": ("ID", "The user for whom the task and all its subtasks work."),
    "tenant": ("ID", "Who pays for the model calls of the task and all its subtasks."),
    "may": ("JSON", "What its models may use: a list of names, or limits by name. Or @FILE."),
    "expires": ("DURATION", "No tool, step or subtask begins after this time, such as 90s or 2h."),
}


def grant_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of a grant. The command gets those that are given as `grant`, for `TaskSubmitter` to check."""

    @wraps(command)
    def with_grant(**given: Any) -> None:
        grant = {}
        for name in _OPTIONS:
            if texts := given.pop(name):
                grant[name] = _value_of(name, texts)
        command(grant=grant, **given)

    decorated: Callable[..., None] = with_grant
    for name, (metavar, text) in reversed(_OPTIONS.items()):
        # Without `multiple`, click would keep the last of two values in silence.
        decorated = click.option(f"--{name}", metavar=metavar, multiple=True, help=text)(decorated)
    return decorated


def _value_of(name: str, texts: tuple[str, ...]) -> object:
    if len(texts) > 1:
        raise click.UsageError(f"--{name} is given twice; give it once")
    text = texts[0]
    if not text:
        raise click.UsageError(f"--{name} is empty; is a shell variable not set?")
    if name == "may":
        example = shell_quoted('["orders"]')
        return json_value(text, "value of --may", f"write a list or an object, such as {example}.")
    if name == "expires":
        try:
            # A plain number is seconds, as for --delay and over HTTP.
            return parse_duration(f"{text}s" if text[-1].isdecimal() else text)
        except ValueError:
            raise click.UsageError(printable(f"--expires takes a duration such as 90s or 2h, not {text!r}")) from None
    return text
