"""How many PostgreSQL statements a topic message costs, on NATS and on the store.

Run: `python benchmarks/nats_topics.py [--events N] [--subscribers N]`; it needs PostgreSQL and `nats-server`. One app
publishes, and each subscriber is an app with its own connections and keys, all in this process. The server logs every
statement. A figure is the number of those while the events are sent and handled, less those of an equally long time in
which one event a second is, for each further event. The two counts are shown as "ours" and "theirs".

Both times have the heartbeats and polls, and that a publisher reads the topic's subscriptions once a second. Events for
`each="deployment"` are tasks, and cost what those do.
"""

import argparse
import asyncio
import math
import re
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from typing import Literal

from _figures import Figure, header, report, summary
from _rig import postgres
from local_nats import LocalNats
lazy from local_postgres import LocalPostgres

from converge.app import App
from converge.extensions.storage.postgres import PostgresStore

Each = Literal["machine", "deployment"]
SETTLE_SEC = 3.0


def statements(server: LocalPostgres) -> int:
    return len(re.findall(r"LOG: +(?:statement:|execute )", (server.folder / "log").read_text(errors="replace")))


async def measure(server: LocalPostgres, transport: dict[str, object], each: Each, events: int, apps: int) -> Figure:
    url, handled = f"{server.url}?schema={transport['use']}_{each}", []

    async def update(price: int) -> None:
        handled.append(price)

    async with AsyncExitStack() as stack:
        for number in range(apps + 1):
            file = f"{stack.enter_context(tempfile.TemporaryDirectory())}/shop.py"  # an app keeps its keys beside it
            program = {"__file__": file, "App": App, "store": stack.enter_context(PostgresStore(url))}
            app = eval("App(store, transport=transport)", program | {"transport": transport})
            prices = app.topic(f"prices-{each}", int)
            if number < apps:  # the last one only publishes
                prices.subscribe(update, each=each)
            await stack.enter_async_context(app.workers() if number < apps else app)
        await prices.publish(-1)  # a subscriber writes a record before its first message
        await asyncio.sleep(SETTLE_SEC)
        handled.clear()

        before, began = statements(server), time.monotonic()
        for price in range(events):
            await prices.publish(price)
        async with asyncio.timeout(120):
            while len(handled) < events * (apps if each == "machine" else 1):  # noqa: ASYNC110  # no event to wait for
                await asyncio.sleep(0.01)
        seconds, busy = time.monotonic() - began, statements(server) - before

        await asyncio.sleep(SETTLE_SEC)
        before, few = statements(server), math.ceil(seconds)
        for price in range(few):
            await asyncio.gather(prices.publish(price), asyncio.sleep(min(1, seconds - price)))
        quiet = statements(server) - before
    name = f"statements for an event: {transport['use']}, each={each}"
    return Figure(name, busy, quiet, (busy - quiet) / (events - few))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--events", type=int, default=1000)
    parser.add_argument("--subscribers", type=int, default=3)
    given = parser.parse_args()
    with postgres(log_statement="all") as server, LocalNats() as nats:
        on_nats: dict[str, object] = {"use": "nats", "url": nats.url}
        cases: list[tuple[dict[str, object], Each]] = [
            (on_nats, "machine"),
            ({"use": "store"}, "machine"),
            (on_nats, "deployment"),
        ]
        print(header(""))
        figures = report(
            "nats_topics", (asyncio.run(measure(server, *case, given.events, given.subscribers)) for case in cases)
        )
    return summary("nats_topics", figures)


if __name__ == "__main__":
    sys.exit(main())
