"""The open file descriptors of this process, for tests of leaks.

Compare the sets, and not their sizes: what an earlier test has left behind may close at any moment.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path


def descriptors(root=""):
    """Return each descriptor as "number path". With `root`, return only those in that folder."""
    found = set()
    for link in [*Path("/dev/fd").iterdir()]:
        with suppress(OSError):  # the one that lists
            path = path_of(int(link.name), root)
            if path.startswith(str(root)):
                found.add(f"{link.name} {path.removeprefix(str(root))}")
    return found


def path_of(descriptor, root):
    """Return the path that `descriptor` has open. Only Linux names what is deleted, or is not below `root`."""
    if sys.platform == "linux":
        return str(Path(f"/dev/fd/{descriptor}").readlink())
    status = os.fstat(descriptor)
    for path in [Path(root), *Path(root).rglob("*")] if root else []:
        with suppress(FileNotFoundError):  # deleted since it was listed
            if os.path.samestat(status, path.stat()):
                return str(path)
    return f"inode {status.st_ino}"
