"""Helpers for the programs that note each effect in `clerk.log`, and kill their worker at a chosen place."""

import json
import signal

from tests.releases.deployment import PATIENCE_SEC
from tests.releases.side_by_side import output_of


def keyed_effects_in(folder):
    """Each effect, with its `once_key` and the side whose worker has had it."""
    return [tuple(json.loads(line)) for line in (folder / "clerk.log").read_text("utf-8").splitlines()]


def submit_and_die(side, agent, folder, place):
    (folder / place).touch()
    side.start_worker()
    task_id = output_of(side.converge("submit", agent, "--ask", "Go ahead.")).split()[-1]  # a warning may come first
    assert side.worker.wait(PATIENCE_SEC) == -signal.SIGKILL
    return task_id
