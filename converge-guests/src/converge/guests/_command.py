"""`converge guests`. Each command imports what it needs, since `converge --help` loads this module."""

import asyncio
import json
import re
import signal
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
lazy import io
lazy from collections.abc import Awaitable, Callable, Coroutine, Iterator

import click

from converge.application import NamedStore, find_config, named_store
from converge.core.text import command_text, printable, read_text
from converge.observability.http import Address
from converge.observability.logging import configure_logging
from converge.ops import Operator, parse_duration
lazy from converge.application import import_app
lazy from converge.application.application import log_as_configured
lazy from converge.application.config import Config, load_config
lazy from converge.core.store import Store
lazy from converge.guests._guest.connection import HostConnection, Invitation, check_url
lazy from converge.guests._guest.guest_key import take_key_from_environment
lazy from converge.guests._guest.jobs import Jobs
lazy from converge.guests._guest.visit import Visit
lazy from converge.guests._host import gateway_process, invitations, keys
lazy from converge.guests._host.export import export
lazy from converge.guests._host.records import Records
lazy from converge.guests._messages import Kind, Pass, ReceiptFile
lazy from converge.guests._tokens import GuestError, Signer, parse, payload_of
lazy from converge.guests._verify import Verification

_MAX_FILE_BYTES = 256 * 1024 * 1024
_BYTES_IN = {"": 1, "b": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "kib": 2**10, "mib": 2**20, "gib": 2**30}
_store = click.option("--store", help="The host's store.  [env: CONVERGE_STORE; default: that of converge.toml]")
_key = click.option(
    "--key",
    "key_file",
    type=Path,
    help="The host's key, the same on all gateways.  [default: .converge/guests/host.pem]",
)


def _duration(text: str) -> float:
    if (seconds := parse_duration(text)) <= 0:
        raise ValueError("it must be above 0")
    return seconds


def _size(text: str) -> int:
    parts = re.fullmatch(r"(\d{1,15}(?:\.\d+)?) ?([a-z]*)", text.lower())
    if parts is None or parts[2] not in _BYTES_IN:
        raise ValueError(f"write a size such as 100MB, not {text!r:.80}")
    return round(float(parts[1]) * _BYTES_IN[parts[2]])


_max_bytes = click.option("--max-bytes", type=_size, metavar="SIZE", help="Its largest input or result, as in 100MB.")


def _key_id(text: str) -> str:
    if not re.fullmatch(r"[0-9a-f]{64}", text):
        raise ValueError(f"the id of a key has 64 hex digits, unlike {text!r:.80}")
    return text


def _pin(text: str) -> tuple[str, str]:
    name, _, key = text.rpartition("=")
    if not name:
        raise ValueError("write the guest's name and the id of its key, as NAME=KEY")
    return name, _key_id(key)


def _warn(warning: str) -> None:
    click.echo(printable(f"Warning: {warning}."), err=True)


def _host_key(named: NamedStore, given: Path | None) -> Path:
    return given or named.state / "guests" / "host.pem"


@contextmanager
def _open_store_and_key(
    store: str | None, key_file: Path | None = None, *, read_only: bool = False
) -> Iterator[tuple[Store, Path]]:
    named = named_store(store)
    with named.open(create=False, read_only=read_only) as opened:
        yield opened, _host_key(named, key_file)


def _until_stopped(main: Coroutine[Any, Any, None], drain: Callable[[], Awaitable[None]] | None = None) -> None:
    """Run `main` until Ctrl-C or SIGTERM. The first SIGTERM lets it go on until `drain` has returned."""
    draining: asyncio.Future[None] | None = None

    def stop(running: asyncio.Task[None]) -> None:
        nonlocal draining
        if drain is None:
            running.cancel()
        elif draining is None:
            draining = asyncio.ensure_future(drain())
            draining.add_done_callback(lambda _: running.cancelling() or running.cancel())  # Ctrl-C may have come first
        else:
            draining.cancel()

    async def run() -> None:
        running = asyncio.current_task()
        assert running is not None  # this one
        with suppress(NotImplementedError):  # on Windows
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop, running)
        await main

    try:
        asyncio.run(run())
    except KeyboardInterrupt, asyncio.CancelledError:
        raise SystemExit(130) from None  # as `converge run` does


@click.group()
def guests() -> None:
    """Let agents without access to the store work, bid and vote."""


@guests.command()
@click.option(
    "--listen",
    "address",
    type=Address.parse,
    metavar="HOST:PORT",
    default="127.0.0.1:8470",
    show_default=True,
    help="Where to serve: on loopback, unless it is --behind-proxy.",
)
@click.option("--behind-proxy", is_flag=True, help="Only your TLS proxy can reach --listen, as in a container.")
@click.option("--url", help="Where guests reach it through your TLS proxy, such as https://hub.example.org.")
@_key
@_store
def serve(address: Address, behind_proxy: bool, url: str | None, key_file: Path | None, store: str | None) -> None:
    """Run a gateway, with /health and /ready. Any number may run on one store."""
    if not address.is_local and not behind_proxy:
        raise click.UsageError(
            f"other machines can reach {address}, and a gateway has no TLS. Listen on 127.0.0.1, put a TLS proxy on "
            "the same machine, and give its address as --url. If only such a proxy can reach it, add --behind-proxy."
        )
    if url is not None:
        check_url(url := url.rstrip("/"))
    named, file = named_store(store), find_config()
    config = named.config or (Config(store=named.table) if file is None else load_config(file, [named.setting]))
    log_file = None if config.log.file is None else config.folder / config.log.file
    configure_logging(config.log.level, json=config.log.format == "json", file=log_file)

    async def main(opened: Store) -> None:
        async with gateway_process.serve(config, opened, address, url=url, key_file=_host_key(named, key_file)) as (
            at,
            host,
        ):
            click.echo(f"Serving guests on {at}. The host's id is {host}")
            await asyncio.Future()

    with named.open(create=True) as opened:
        if not opened.shared:
            raise click.UsageError(f"{named.where}: a gateway needs a store that processes share, such as SQLite")
        _until_stopped(main(opened))


@guests.command()
@click.argument("name")
@click.option(
    "--may",
    multiple=True,
    default=["work"],
    type=click.Choice(["work", "bid", "vote"]),
    help="What it may do; repeat it. Bids and votes also need a seat.  [default: work]",
)
@click.option("--does", multiple=True, metavar="FUNCTION", help="Also give it the tasks of this function; repeat it.")
@click.option("--slots", default=4, type=click.IntRange(1, 50), show_default=True, help="Its tasks at a time.")
@click.option("--rate", default=100, type=click.IntRange(1, 10_000), show_default=True, help="Its requests a second.")
@_max_bytes
@click.option("--valid", default="24h", type=_duration, metavar="TIME", show_default=True, help="To use the code.")
@click.option("--expires", default="90d", type=_duration, metavar="TIME", show_default=True, help="The guest's stay.")
@click.option("--replace", "replaces", is_flag=True, help="End NAME's invitation, and keep nothing of it.")
@_store
def invite(
    name: str,
    may: tuple[Kind, ...],
    does: tuple[str, ...],
    slots: int,
    rate: int,
    max_bytes: int | None,
    valid: float,
    expires: float,
    replaces: bool,
    store: str | None,
) -> None:
    """Print an invitation for NAME. Whoever uses it first is the guest, so send it like a password."""
    with _open_store_and_key(store) as (opened, _):
        scope: dict[str, Any] = {"may": may, "does": does, "slots": slots, "rate": rate}
        scope |= {"max_bytes": max_bytes, "valid_sec": valid, "stay_sec": expires}
        click.echo(invitations.invite(opened, name, **scope, replaces=replaces, warn=_warn))


@guests.command()
@click.argument("name")
@click.option("--expires", "stay_sec", type=_duration, metavar="TIME", help="The guest's stay, from now.")
@click.option("--may", multiple=True, type=click.Choice(["work", "bid", "vote"]), help="All that it may do; repeat it.")
@click.option("--does", multiple=True, metavar="FUNCTION", help="All functions whose tasks it gets; '' for none.")
@click.option("--slots", type=int, help="Its tasks at a time.")
@click.option("--rate", type=int, help="Its requests a second.")
@_max_bytes
@click.option("--valid", "valid_sec", type=_duration, metavar="TIME", help="To use a code that is unused, from now.")
@_store
def renew(name: str, may: tuple[Kind, ...], does: tuple[str, ...], store: str | None, **others: Any) -> None:
    """Change what the options name. The guest NAME keeps its key, its code and all else, and works on.

    Without options, it can stay for at least 90 days from now.
    """
    if does:
        others["does"] = () if does == ("",) else does
    with _open_store_and_key(store) as (opened, _):
        summary = invitations.renew(opened, name, may=may or None, **others)
    click.echo(printable(f"Renewed {name} {summary}."))


@guests.command()
@click.argument("name")
@click.option("--reason", help="The reason, for the audit trail.")
@_store
def revoke(name: str, reason: str | None, store: str | None) -> None:
    """End the access of the guest NAME. Its tasks go back, and its receipts stay."""
    with _open_store_and_key(store) as (opened, _):
        invitations.revoke(opened, name, reason)
        click.echo(f"Revoked {name}.")
        for pool in invitations.pools_of(opened, name):
            command = command_text("pools remove", pool, name)
            click.echo(printable(f"It keeps its seat, where its vote counts as failed, until you run `{command}`."))


@guests.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print all fields as JSON, with the whole ids of the keys.")
@_store
def list_guests(as_json: bool, store: str | None) -> None:
    """List the guests, and who has invited and revoked them."""
    with _open_store_and_key(store, read_only=True) as (opened, _):
        rows = invitations.describe(opened) if as_json else invitations.overview(opened)
    if as_json:
        click.echo(json.dumps(rows, indent=2))
    elif not rows:
        click.echo("there is no guest; add one with `converge guests invite NAME`", err=True)
    else:
        lines = [[*rows[0]], *([printable(text) for text in row.values()] for row in rows)]
        widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
        click.echo("\n".join("  ".join(map(str.ljust, line, widths, strict=False)).rstrip() for line in lines))


@guests.command()
@click.option("--lost", is_flag=True, help="The old key is gone. Start anew: this revokes all guests.")
@_key
@_store
def rotate(lost: bool, key_file: Path | None, store: str | None) -> None:
    """Replace the host's key. Guests go on, and old receipts still verify.

    Copy the key's file to the other gateways afterwards. They answer no guest until they have it.
    """
    with _open_store_and_key(store, key_file) as (opened, file):
        host = keys.rotate(Records(opened), file, is_lost=lost)
        Operator(opened).record("rotate", f"the host's key to {host[:16]}")
        for guest in invitations.describe(opened) if lost else ():
            invitations.revoke(opened, guest["name"], "the host's key was lost")
    click.echo(f"The host's id is now {host}\nCopy {file} to the other gateways, if you have any.")


@guests.command()
@click.argument("program")
@click.argument("invitation", envvar="CONVERGE_INVITATION")
@click.option("--offer", multiple=True, metavar="NAME", help="A function or agent to offer.  [default: the only one]")
@click.option("--agent", metavar="NAME", help="The agent that votes, bids and is asked.  [default: the only one]")
@click.option("--state", type=Path, default=".converge/guests", show_default=True, help="For its key and receipts.")
@click.option("--grace", type=_duration, metavar="TIME", help="To finish its open tasks after SIGTERM.")
def join(
    program: str, invitation: str, offer: tuple[str, ...], agent: str | None, state: Path, grace: float | None
) -> None:
    """Run the app of PROGRAM as a guest. Start it again with the same INVITATION  [env: CONVERGE_INVITATION].

    The host can run what the guest offers with any inputs. CONVERGE_GUEST_KEY can hold the text of its key file.
    """
    invited = Invitation.parse(invitation)
    log_as_configured(Config())
    given_key = take_key_from_environment()
    jobs = Jobs(import_app(program), offer, agent)
    log_as_configured(Config())  # the program may have replaced the handlers
    for name in jobs.offers:
        if getattr(jobs.app.agents[name], "by", None) == "guests":
            raise GuestError(f'{name} has by="guests", so this app does not run it; remove that, or --offer others')
    state.mkdir(0o700, parents=True, exist_ok=True)
    signer = given_key or Signer.of_file(state / f"{invited.name}@{urlsplit(invited.url).hostname}.pem", create=True)
    folder = state / "receipts"
    folder.mkdir(0o700, exist_ok=True)

    def announce(scope: Pass) -> None:
        polls = [kind for kind in scope.may if kind != "work"]
        if polls and jobs.speaker is None and jobs.agents:
            raise GuestError(f"this guest may {' and '.join(polls)}; choose the agent that does with --agent")
        click.echo(f"Joined as {scope.name}, and may {', '.join(scope.may)}. Offers: {', '.join(jobs.offers)}.")
        click.echo(f"Its key's id is {scope.key}")
        warnings = [f"the host has tasks of {name}, which is not offered" for name in {*scope.does} - {*jobs.offers}]
        if polls and jobs.speaker is None:
            warnings.append("the app has no agent, so it abstains and passes")
        if not jobs.app.tasks.store.shared:
            warnings.append("its store is in memory, so a restart repeats open tasks; set CONVERGE_STORE to keep them")
        for warning in warnings:
            _warn(warning)

    connection = HostConnection(invited, signer)
    visit = Visit(connection, jobs, folder)

    async def main() -> None:
        try:
            await visit.run(announce)
        finally:
            await connection.close()

    _until_stopped(main(), None if grace is None else partial(visit.drain, grace))


@guests.command()
@click.argument("about", metavar="ID")
@_key
@_store
def receipt(about: str, key_file: Path | None, store: str | None) -> None:
    """Print the receipts of a task, a ballot or an auction. They hold what each guest was asked, and its answer."""
    with _open_store_and_key(store, key_file, read_only=True) as (opened, file):
        click.echo(payload_of(export(opened, file, about)))


@guests.command()
@click.argument("files", nargs=-1, required=True, type=click.File("rb"))
@click.option("--host", required=True, type=_key_id, metavar="KEY", help="The host's id, now or before a rotation.")
@click.option("--pin", "pins", multiple=True, type=_pin, metavar="NAME=KEY", help="A guest's id, as it has told you.")
@click.option(
    "--file",
    "contents",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="A file that must be an input or a result in the receipts; repeat it.",
)
def verify(
    files: tuple[io.BufferedReader, ...], host: str, pins: tuple[tuple[str, str], ...], contents: tuple[Path, ...]
) -> None:
    """Check receipts, and count ballots and auctions again. It needs no store and no network.

    The exit code is 1 unless all of it holds. A receipt holds only the SHA-256 of a large value, so --file proves
    that a file was an input or a result.
    """
    if len(dict(pins)) < len({*pins}):
        raise click.UsageError("--pin gives two keys for one name")
    try:
        checked = Verification([*map(_read_receipts, files)], host, dict(pins))
        for content in contents:
            checked.check_file(content)
    except GuestError as error:
        raise click.ClickException(printable(f"not verified: {error}")) from None
    for heading, lines in (("Verified:", checked.proven), ("On the host's word:", checked.assumed or ["nothing"])):
        click.echo("\n  ".join([heading, *map(printable, lines)]))


def _read_receipts(file: io.BufferedReader) -> ReceiptFile:
    try:
        text = read_text(file, name=file.name, limit=_MAX_FILE_BYTES)
    except ValueError as error:
        raise GuestError(str(error)) from None
    return parse(text.encode(), f"file {file.name}", ReceiptFile)
