"""The processor time of a month of waiting in virtual time, and of an hour in which no poll is skipped."""

import logging
import sys
import time

from _figures import Figure, Measurement, header, report, summary

from converge.app import App, sleep
from converge.extensions.storage.memory import MemoryStore
from converge.testing.simulation import run_in_virtual_time

HOUR = 3_600.0
MONTH = 30 * 24 * HOUR


class PolledStore(MemoryStore):
    """Virtual time skips nothing on a store of another class."""


def cost(seconds: float, store: MemoryStore, *, has_schedule: bool = False) -> float:
    app = App(store)

    @app.workflow
    async def remind() -> None:
        await sleep("wait", seconds)

    if has_schedule:

        @app.every("0 9 * * *")
        async def daily() -> None:
            pass

    async def main() -> None:
        async with app:
            await remind.submit()

    began = time.process_time()
    run_in_virtual_time(main())
    return time.process_time() - began


def main() -> int:
    logging.disable(logging.WARNING)  # retention reports each day
    cost(1, MemoryStore(), has_schedule=True)  # imports
    hour = cost(HOUR, PolledStore())
    month = cost(MONTH, MemoryStore())
    daily = cost(MONTH, MemoryStore(), has_schedule=True)
    figures = [
        Measurement("an hour with every poll", hour),
        Figure("a month / an hour with every poll", month, hour, month / hour),
        Figure("processor s of a month with a daily schedule", 0, 0, daily),
    ]
    print(header("s"))
    return summary("virtual_time", report("virtual_time", figures))


if __name__ == "__main__":
    sys.exit(main())
