"""Options and arguments that several commands share: a store, a task id, a JSON object."""

from __future__ import annotations

import json
import re
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from converge.application import NamedStore, find_config, named_store
from converge.cli._output import printable
from converge.coordination.task_manager import TaskManager
from converge.core.errors import ConvergeError
from converge.core.plain import from_json

if TYPE_CHECKING:
    from collections.abc import Iterator

    from converge.core.plain import Plain
    from converge.core.store import Store
    from converge.inspection import StoreView

__all__ = [
    "chosen_store",
    "complete_id",
    "full_id",
    "json_object",
    "json_option",
    "open_store",
    "open_view",
    "store_option",
    "wait_option",
]

_MAX_COMPLETIONS: Final = 200


def _seconds(context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    if text is None:
        return None
    with suppress(ValueError):
        if float(text) >= 0:
            return float(text)
    raise click.BadParameter(f"it takes seconds, not {text!r}; write a bare --wait at the end")


store_option = click.option(
    "--store",
    envvar="CONVERGE_STORE",
    help="Such as sqlite:converge.db, a URL or a config file.  [env: CONVERGE_STORE; default: converge.toml]",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON for scripts.")
wait_option = click.option(
    "--wait", metavar="[SECONDS]", is_flag=False, flag_value="inf", callback=_seconds, help="Print the result."
)


def chosen_store(name: str | None) -> NamedStore:
    """Return the store named by `--store`, or else by the project's config file."""
    if not name and find_config() is None:
        raise click.UsageError(
            "Which store? Name the one that your workers use, for instance with\n"
            "  export CONVERGE_STORE=sqlite:converge.db\n"
            "or start a new project with `converge init`."
        )
    return named_store(name)


@contextmanager
def open_store(named: NamedStore, *, create: bool = False) -> Iterator[Store]:
    """Open the store. Raises a usage error if other processes cannot see it."""
    with named.open(create=create) as store:
        if not store.shared:
            raise click.UsageError(
                f"{named.where}: the store {named.table['use']!r} lives in one process, so no other one sees its "
                "tasks. Use one that processes share, such as sqlite:converge.db."
            )
        yield store


@contextmanager
def open_view(name: str | None, *, history: int = 500) -> Iterator[StoreView]:
    """Open a view of the chosen store, which also knows the names of stopped agents whose keys are here."""
    from converge.inspection import StoreView  # `store` and `plugins` need none

    named = chosen_store(name)
    with open_store(named) as store:
        yield StoreView(store, history=history, names=named.agent_names())


def full_id(manager: TaskManager, start: str) -> str:
    """Return the only task id that equals or begins with `start`, ignoring copies of that task (`<id>~2`).

    A copy may be shortened as `<start of the id>~2`.
    """
    if not start:  # an unset shell variable must not match the only task
        raise click.ClickException("the task id is empty; `converge tasks` lists the ids")
    base, tilde, number = start.partition("~")
    found = [task_id for task_id in manager.find_ids(base or start) if task_id.endswith(tilde + number)]
    if start in found:
        return start
    if not found:
        raise click.ClickException(f"there is no task {printable(start)}; `converge tasks` lists the ids")
    others = [task_id for task_id in found if not task_id.startswith(f"{found[0]}~")]
    if len(others) > 1:
        raise click.ClickException(f"{len(others)} tasks begin with {printable(start)}; write more of the id")
    return found[0]


def complete_id(context: click.Context, parameter: click.Parameter, start: str) -> list[str]:
    """Return task ids for shell completion, omitting those with special characters: shells insert them unquoted."""
    try:
        with open_store(chosen_store(context.params.get("store"))) as store:
            found = TaskManager(store).find_ids(start)
    except (click.ClickException, ConvergeError, OSError):
        return []
    return [each for each in found if re.fullmatch(r"\w[\w.:/~-]*", each)] if len(found) <= _MAX_COMPLETIONS else []


def json_object(texts: tuple[str, ...], command: str) -> dict[str, Plain]:
    """Parse a JSON object from the single argument, from a file for `@FILE`, or from standard input for `-`."""
    example = f"""write them as one JSON object, with their names: converge {command} '{{"a": 2, "b": 3}}'"""
    if len(texts) > 1:
        raise click.UsageError(f"These are {len(texts)} inputs; {example}")
    text = texts[0] if texts else "{}"
    try:
        if text == "-":
            text = sys.stdin.read()
        elif text.startswith("@"):
            text = Path(text[1:]).read_text(encoding="utf-8")
        value = from_json(json.loads(text))
    except OSError as error:
        raise click.UsageError(f"Cannot read the inputs from {error.filename}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        if command.startswith("submit ") and "\n" in text.strip():
            example += "\nFor a task for each row, add --format jsonl or --format csv."
        raise click.UsageError(f"The inputs are not JSON ({error}); {example}") from None
    if not isinstance(value, dict):
        raise click.UsageError(f"The inputs are {printable(text.strip()[:40])}; {example}")
    return value
