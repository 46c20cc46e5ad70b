"""Records a program in virtual time, with crashes, and backtests it in another process."""

import json
import os
import subprocess
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.backtest.generated_notes import CHANGES_VARIABLE

ROOT = Path(__file__).parents[3]


class Deployment:
    """A program on a store in memory. The program has to pass its global `store` to its app."""

    def __init__(self, file, folder, monkeypatch):
        self.file = file
        self.folder = folder
        self._monkeypatch = monkeypatch
        self.store = None
        self.program = None

    @property
    def tasks(self):
        return self.program.app.tasks

    def start(self, records=None):
        """Import the program as a new process would."""
        self.store = MemoryStore()
        self.store.put_many(records or {})
        self.program = module_from_spec(spec_from_file_location(self.file.stem, self.file))
        self.program.store = self.store
        self._monkeypatch.setitem(sys.modules, self.file.stem, self.program)
        self.program.__spec__.loader.exec_module(self.program)
        for agent_id in [*self.tasks.holders()]:
            self.tasks.release_orphans(agent_id)

    async def crash_after(self, during):
        """Go on with what the store held at the moment when `during` ended."""
        async with self.program.app.workers():
            await during
            records = self._records()
        self.start(records)

    def save(self):
        store = SQLiteStore(self.folder / "shop.db", durability="process")
        try:
            store.put_many(self._records())
        finally:
            store.close()

    def backtest(self, *task_ids, changes=None):
        """Return the verdicts by task id. With `changes`, even empty ones, the program is the new one."""
        variables = {**os.environ, "PYTHONPATH": str(ROOT)}
        if changes is not None:
            file = self.folder / "changes.json"
            file.write_text(json.dumps(changes))
            variables[CHANGES_VARIABLE] = str(file)
        options = ["--json", "--store", "sqlite:shop.db", "--budget", '{"requests": 100000}']
        chosen = task_ids or ["--limit", "10000"]
        command = [sys.executable, "-m", "converge.cli", "backtest", self.file, *options, *chosen]
        done = subprocess.run(command, cwd=self.folder, env=variables, capture_output=True, text=True, check=False)
        assert done.stdout, done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        return {verdict["id"]: verdict for verdict in map(json.loads, done.stdout.splitlines())}

    def _records(self):
        return {key: self.store.get(key) for key in self.store.list()}
