"""A Converge store in a folder, one file per key, shared by the processes of one host.

Each write is on disk when the call returns. Writers wait for the folder's lock; reading a value never waits.
"""

from converge.extensions.storage.file._folder import StoreFolderError
from converge.extensions.storage.file._store import FileStore

__all__ = ["FileStore", "StoreFolderError"]
