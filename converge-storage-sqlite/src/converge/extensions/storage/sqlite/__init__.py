"""A Converge store in one SQLite file that several processes on one host share.

Each commit is on the disk when the call returns (`durability="power"`), or only safe from a process crash
(`"process"`). Writers wait for `<path>.lock`, readers never wait.
"""

from converge.extensions.storage.sqlite._errors import StoreFileError, StoreFormatError
from converge.extensions.storage.sqlite._store import SQLiteStore

__all__ = ["SQLiteStore", "StoreFileError", "StoreFormatError"]
