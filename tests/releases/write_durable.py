"""Leaves the programs of durable_programs.py half done, with the installed release. record.py runs it."""

import asyncio
import os
from pathlib import Path
from unittest.mock import patch

from converge.app import App
from converge.core.clock import SystemClock
from converge.plugins import default_manager
from tests.releases.durable_programs import PROGRAMS


async def begin_all(store, ending):
    app = App(store)
    programs = [kind(app, store, Path.cwd(), is_upgraded=False) for kind in PROGRAMS]
    async with app.workers():
        for program in programs:
            await program.begin()
        await asyncio.sleep(1)  # results and streams are stored in batches
        if ending == "killed":
            os._exit(0)


def write_durable(table, ending):
    """Fill the store that `table` configures. The workers end as `ending` says: "stopped" or "killed"."""
    with patch.object(SystemClock, "origin", "elsewhere"), default_manager().build("store", table) as store:
        asyncio.run(begin_all(store, ending))
