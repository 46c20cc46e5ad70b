"""Counts the deaths of a run that something else restarts, such as systemd. Their signal is not known here."""

import logging
from contextlib import contextmanager, suppress
lazy from collections.abc import Iterator
lazy from pathlib import Path

from converge.runtime._deaths import Deaths

_log = logging.getLogger(__name__)


@contextmanager
def counting_deaths(state: Path) -> Iterator[Deaths]:
    """Yield the deaths of earlier runs. Hold the lock of the `state` folder.

    A file has their times during the block, so a run that finds the file follows one that has died.
    """
    file = state / "run.deaths"
    deaths = Deaths()
    with suppress(OSError, ValueError):  # it is missing after a proper stop, and may be torn after a power cut
        deaths = Deaths([float(word) for word in file.read_text().split()]).plus_one(None)
    try:
        file.unlink(missing_ok=True)
        with file.open("x") as output:  # "x" follows no link that another user has put here
            output.write(" ".join(map(str, deaths.times)))
    except OSError as error:
        _log.warning("a crash of this run will not be counted: %s", error)
    try:
        yield deaths
    finally:
        with suppress(OSError):
            file.unlink()
