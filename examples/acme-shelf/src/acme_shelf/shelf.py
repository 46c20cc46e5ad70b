"""`Shelf`: a store in one file, for one process at a time."""

import builtins
import threading
from pathlib import Path

from attrs import field, frozen

from acme_shelf.files import read_file, replace_file
from converge.core.errors import StoreError
from converge.core.plain import Plain, pack, unpack
from converge.core.store import Store, check_key


@frozen
class ShelfOptions:
    """The options in `[store]`."""

    path: Path = field(converter=Path)


class Shelf(Store):
    """Keeps all data in the file `path`, and rewrites it on every change."""

    blocking = True  # it waits for a disk, so the runtime calls it from a thread
    converge_options = ShelfOptions

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._closed = False
        path.parent.mkdir(parents=True, exist_ok=True)
        content = read_file(path)
        self._records: dict[str, bytes] = {} if content is None else unpack(content)

    def put(self, key: str, value: Plain) -> None:
        packed = pack(value)
        check_key(key)
        with self._lock:
            self._write(self._records | {key: packed})

    def get(self, key: str) -> Plain:
        self._require_open()
        packed = self._records.get(check_key(key))
        return None if packed is None else unpack(packed)

    def delete(self, key: str) -> None:
        check_key(key)
        with self._lock:
            if key in self._records:
                records = self._records.copy()
                del records[key]
                self._write(records)

    def list(self, prefix: str = "") -> builtins.list[str]:
        self._require_open()
        return sorted(key for key in self._records if key.startswith(prefix))

    def close(self) -> None:
        self._closed = True

    def _write(self, records: dict[str, bytes]) -> None:
        self._require_open()
        replace_file(self._path, pack(records))
        self._records = records  # only after the write has succeeded

    def _require_open(self) -> None:
        if self._closed:
            raise StoreError(f"{self._path}: this store is closed; open it again")
