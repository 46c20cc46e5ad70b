"""Leaves the programs of durable_programs.py half done, with the installed release. record.py runs it."""

import asyncio
import importlib.util
import os
from pathlib import Path
from unittest.mock import patch

import converge.app
from converge.app import App
from converge.core.clock import SystemClock
from converge.plugins import default_manager
from tests.releases.durable_programs import PROGRAMS
from tests.releases.samples import VERSION

if importlib.util.find_spec("converge.ops"):  # new in 0.3
    from tests.releases import durable_programs_0_3

    PROGRAMS = [*PROGRAMS, *durable_programs_0_3.PROGRAMS]
if importlib.util.find_spec("converge.guests"):  # new in 0.4
    from tests.releases import durable_programs_0_4

    PROGRAMS = [*PROGRAMS, *durable_programs_0_4.PROGRAMS]
if importlib.util.find_spec("converge.chat"):  # new in 0.5
    from tests.releases import programs_0_5

    PROGRAMS = [*PROGRAMS, *programs_0_5.PROGRAMS]
if hasattr(converge.app, "recall"):  # new in 0.6
    from tests.releases import programs_0_6

    PROGRAMS = [*PROGRAMS, *programs_0_6.PROGRAMS]
if importlib.util.find_spec("converge.outbox"):  # new in 0.7
    from tests.releases import programs_0_7

    PROGRAMS = [*PROGRAMS, *programs_0_7.PROGRAMS]
if importlib.util.find_spec("converge.adapters"):  # new in 0.8
    from tests.releases import programs_0_8

    PROGRAMS = [*PROGRAMS, *programs_0_8.PROGRAMS]
if VERSION >= (0, 9):
    from tests.releases import programs_0_9

    PROGRAMS = [*PROGRAMS, *programs_0_9.PROGRAMS]
if VERSION >= (0, 10):
    from tests.releases import programs_0_10

    # The timers of the first one run out while the others begin.
    PROGRAMS = [programs_0_10.PastTimers, *PROGRAMS, *programs_0_10.PROGRAMS]
if VERSION >= (0, 11):
    from tests.releases import programs_0_11

    PROGRAMS = [*PROGRAMS, *programs_0_11.PROGRAMS]


def let_tools_hang():
    """Lengthen the timeout of tools, or the first ones would time out while the later programs begin.

    The option `tool_timeout_sec` cannot do that, because an app with graphs refuses it.
    """
    from converge.runtime._tools.calls import ToolCalls

    initialize = ToolCalls.__init__

    def initialize_with_long_timeout(self, *arguments, **options):
        initialize(self, *arguments, **options | {"timeout_sec": 3600})

    ToolCalls.__init__ = initialize_with_long_timeout


async def begin_all(store, kinds, ending):
    app = App(store)
    programs = [kind(app, store, Path.cwd(), is_upgraded=False) for kind in kinds]
    async with app.workers():
        for program in programs:
            await program.begin()
        for program in programs:
            await program.settle()
        await asyncio.sleep(1)  # results and streams are stored in batches
        if ending == "killed":
            os._exit(0)


def write_durable(table, ending, kinds=PROGRAMS):
    """Fill the store that `table` configures. The workers end as `ending` says: "stopped" or "killed"."""
    os.environ["CONVERGE_RUN__STATE"] = str(Path.cwd() / "state")  # the agents' keys are archived with the store
    os.environ["STORE_ADDRESS"] = table.get("url") or f"{table['use']}:{table['path']}"  # for commands
    if VERSION >= (0, 4):
        let_tools_hang()
    with patch.object(SystemClock, "origin", "elsewhere"), default_manager().build("store", table) as store:
        asyncio.run(begin_all(store, kinds, ending))


def write_rules(table):
    """Fill a store with the programs of old_rules.py that are for this release, and kill its workers."""
    from tests.releases.old_rules import PROGRAMS_BY_VERSION

    write_durable(table, "killed", PROGRAMS_BY_VERSION[VERSION])
