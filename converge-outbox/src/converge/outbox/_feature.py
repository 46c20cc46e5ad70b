"""The feature `outbox`: its config table, and the service that runs the relay in each worker."""

import asyncio
import logging
import math
from contextlib import asynccontextmanager
lazy from collections.abc import AsyncIterator

from attrs import field, frozen, validators

from converge.outbox._problems import PROBLEMS, needs
from converge.plugins import Feature, Secret
lazy from converge.application import RunContext
lazy from converge.extensions.storage.memory import MemoryStore
lazy from converge.outbox._relay import Relay
lazy from converge.outbox._table import check_url, table_at

_log = logging.getLogger("converge.outbox")


def _reveal(url: str | Secret | dict[str, str]) -> str:
    if isinstance(url, dict):  # a table that could not be read as a `Secret`; the usual error would not say why
        if url.keys() != {"env"}:
            raise ValueError('must be a URL, or { env = "NAME" }')
        raise ValueError(f"the environment variable {url['env']} is not set, or empty; set it to your database's URL")
    return url.reveal() if isinstance(url, Secret) else url


@frozen
class OutboxOptions:
    """The table `[outbox]`.

    Workers refuse to start if `url` names a database other than PostgreSQL or SQLite, or the store's own SQLite file. A
    PostgreSQL URL takes libpq's parameters. The variable that `url` names has to be set even in a test with a store in
    memory.

    `url` has one of these forms:

    - `postgres://…`, `postgresql://…`, `postgis://…` or `postgresql+DRIVER://…`: PostgreSQL, through psycopg 3. For
      another schema, add `?options=-csearch_path%3Dshop`.
    - `sqlite:///shop.db` or `sqlite:shop.db`: an SQLite file, relative to the config file.
    - `sqlite:////srv/shop.db`: an SQLite file, by its absolute path.

    Each worker process keeps one connection to that database, and needs the rights to select, update and delete. After
    it has emptied the table, it waits for `interval_sec`.
    """

    url: str | Secret | dict[str, str] = field(
        repr=False, validator=lambda _options, _field, url: check_url(_reveal(url))
    )
    """The database that has the table `converge_outbox`."""
    interval_sec: float = field(default=0.25, validator=[validators.gt(0), validators.lt(math.inf)])
    """How long a worker waits after it has emptied the table."""


@asynccontextmanager
async def serve(run: RunContext, options: OutboxOptions) -> AsyncIterator[None]:
    """Run a relay, unless the store is in memory."""
    if isinstance(run.store, MemoryStore):
        # A test in the sandbox has such a store, and the real config. It must not take the real rows.
        _log.warning("the rows of converge_outbox stay there, because a store in memory would lose their tasks")
        yield
        return

    relay = Relay(table_at(_reveal(options.url), run.config_folder), run.tasks)
    run.every(options.interval_sec, relay.run_round)
    try:
        yield
    finally:
        await asyncio.to_thread(relay.close)


feature = Feature(records=[PROBLEMS], service=serve, options=OutboxOptions, needs=needs)
"""The plugin `outbox`. With `[outbox]` in the config, each worker moves the rows of the table to the store."""
