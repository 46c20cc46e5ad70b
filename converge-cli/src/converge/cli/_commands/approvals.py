"""`converge approvals`: list, approve and deny decisions that need approval."""

from __future__ import annotations

import getpass
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from converge.application._keys import agent_names
from converge.application._store_names import NamedStore, named_store
from converge.cli._output import print_json, printable, readable_json
from converge.coordination.approvals import Approvals
from converge.core.plain import to_json

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from converge.coordination.approvals import ApprovalRecord

__all__ = ["approvals"]

_store = click.option(
    "--store",
    "store",
    metavar="STORE",
    envvar="CONVERGE_STORE",
    default="converge.toml",
    help="Named as for `converge store`.  [env: CONVERGE_STORE]",
)
_as_json = click.option("--json", "as_json", is_flag=True, help="Print JSON for scripts.")
_by = click.option("--by", metavar="NAME", default=None, help="Your name.  [default: your login name]")
_reason = click.option("--reason", metavar="TEXT", default=None, help="The reason, for the agent and the record.")


@click.group()
def approvals() -> None:
    """List, approve and deny decisions that need approval.

    They wait in the store of the run. Everybody who can write to that store can answer; the name is recorded, not
    verified.
    """


@approvals.command("list")
@_store
@click.option("--all", "everything", is_flag=True, help="Include those that are answered or have expired.")
@_as_json
def _list(store: str, everything: bool, as_json: bool) -> None:
    """Print the decisions that wait for approval, the oldest first."""
    named = named_store(store)
    with _opened(named) as approvals:
        records = approvals.all() if everything else approvals.waiting()
    if as_json:
        print_json([_plain(record) for record in records])
        return
    names = _names(named)
    for record in records:
        click.echo(_line(record, names))
    if not records:
        click.echo("no approvals" if everything else "nothing waits for approval", err=True)


@approvals.command("show")
@click.argument("approval_id", metavar="ID")
@_store
@_as_json
def _show(approval_id: str, store: str, as_json: bool) -> None:
    """Print the whole decision. The exit code is 1 when there is no approval with this ID."""
    named = named_store(store)
    with _opened(named) as approvals:
        record = approvals.get(_full_id(approvals, approval_id))
    if record is None:
        raise click.ClickException(f"there is no approval {printable(approval_id)}")
    if as_json:
        print_json(_plain(record))
        return
    click.echo(_line(record, _names(named)))
    click.echo(readable_json(record.decision))


@approvals.command("approve")
@click.argument("approval_ids", metavar="ID...", nargs=-1, required=True)
@_by
@_reason
@_store
def _approve(approval_ids: tuple[str, ...], by: str | None, reason: str | None, store: str) -> None:
    """Approve the decisions with these IDs."""
    _answer(store, Approvals.approve, approval_ids, by, reason)


@approvals.command("deny")
@click.argument("approval_ids", metavar="ID...", nargs=-1, required=True)
@_by
@_reason
@_store
def _deny(approval_ids: tuple[str, ...], by: str | None, reason: str | None, store: str) -> None:
    """Deny the decisions with these IDs."""
    _answer(store, Approvals.deny, approval_ids, by, reason)


def _answer(
    store: str,
    answer: Callable[..., ApprovalRecord],
    approval_ids: tuple[str, ...],
    by: str | None,
    reason: str | None,
) -> None:
    by, named = getpass.getuser() if by is None else by, named_store(store)
    names = _names(named)
    with _opened(named) as approvals:
        for approval_id in approval_ids:
            record = answer(approvals, _full_id(approvals, approval_id), by=by, reason=reason)
            click.echo(_line(record, names))


def _full_id(approvals: Approvals, start: str) -> str:
    """The only id that begins with `start`; `start` itself when there are several or none."""
    if not start:  # an unset shell variable must not approve the only decision
        raise click.ClickException("the approval id is empty; `converge approvals list` shows the ids")
    found = [record.id for record in approvals.all() if record.id.startswith(start)]
    return found[0] if len(found) == 1 else start


@contextmanager
def _opened(named: NamedStore) -> Iterator[Approvals]:
    with named.open(create=False) as opened:
        yield Approvals(opened)


def _names(named: NamedStore) -> dict[str, str]:
    """The names of agents by their ids, if the store was named by a config file."""
    return {} if named.config is None else agent_names(named.config.state)


def _line(record: ApprovalRecord, names: dict[str, str]) -> str:
    asked = datetime.fromtimestamp(record.asked_at, UTC).strftime("%Y-%m-%d %H:%M:%SZ")
    answered = "" if record.decided_by is None else f" by {printable(record.decided_by)}"
    why = "" if not record.reason else f" ({printable(record.reason)})"
    outcome = "" if record.outcome is None else f": {record.outcome}"
    about = printable(record.about)
    agent = names.get(record.agent_id, record.agent_id[:12])
    return f"{record.id}  {asked}  {record.state}{answered}{why}{outcome}  agent {agent}  {about}"


def _plain(record: ApprovalRecord) -> object:
    return to_json(record.to_plain())
