"""The open file descriptors of this process, for tests of leaks.

Compare the sets, and not their sizes: what an earlier test has left behind may close at any moment.
"""

from contextlib import suppress
from pathlib import Path


def descriptors(root=""):
    """Return each descriptor as "number path". With `root`, return only those in that folder."""
    found = set()
    for link in [*Path("/proc/self/fd").iterdir()]:
        with suppress(FileNotFoundError):  # the one that lists
            path = str(link.readlink())
            if path.startswith(str(root)):
                found.add(f"{link.name} {path.removeprefix(str(root))}")
    return found
