"""A store that locks as on Windows, in whichever process opens it."""

from unittest.mock import patch

from converge.extensions.storage.sqlite import SQLiteStore, _lock_file


def open_without_flock(path):
    with patch.object(_lock_file, "_HAS_FLOCK", False):
        return SQLiteStore(path)
