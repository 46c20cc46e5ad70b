"""Tells a schedule that was removed from one whose workers are down: only the latter catches up."""

import sys
from contextlib import suppress
from typing import Any

from converge.application._program_config import ProgramAgent
from converge.core.errors import VersionConflict
from converge.core.store import versioned
lazy from converge.application.config import Config
lazy from converge.core.store import Store


def retire_removed_schedules(config: Config, store: Store) -> None:
    """Record that nobody waits for the schedules that the programs of `config` have had, and no longer have.

    `schedules:<program>` has the module of each. One whose module this run has not imported is left alone.
    """
    records = versioned(store)
    for program in {entry.source._program for entry in config.agents if isinstance(entry, ProgramAgent)}:
        key = f"schedules:{program._module}"
        present = {
            name: program._module if source.__module__ == "__main__" else source.__module__
            for name, source in program._registered.items()
            if source._is_scheduled
        }
        known: Any = records.get(key) or {}
        if present.items() - known.items():
            records.put(key, known | present)
        for name in known.keys() - present.keys():
            is_imported = known[name] == program._module or known[name] in sys.modules
            found: Any = records.get_versioned(f"schedule:{name}") if is_imported else None
            if found is not None and found[0].get("awaited") != {}:
                with suppress(VersionConflict):  # an older version still runs it
                    records.compare_and_set(f"schedule:{name}", found[0] | {"awaited": {}, "next": 0.0}, found[1])
