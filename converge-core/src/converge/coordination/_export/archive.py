"""A zip that appears whole or not at all, with names that any system can unpack."""

import errno
import json
import os
import re
import stat
import tempfile
import time
import unicodedata
from contextlib import contextmanager
from itertools import chain, count
from pathlib import Path
from typing import IO, Final
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo
lazy from collections.abc import Iterable, Iterator

_MAX_STEM_BYTES: Final = 60  # Windows allows 260 characters for a whole path
_MAX_SUFFIX_BYTES: Final = 12
_PUNCTUATION: Final = " .,-_+()"  # no "~", since Windows gives long names a second name such as `REPORT~1.PDF`
_DEVICE: Final = re.compile(r"(con|prn|aux|nul|com[0-9¹²³]|lpt[0-9¹²³]) *(\..*)?", re.IGNORECASE)


class Archive:
    """The members of a zip that is being written. Paths have slashes, and come from `new_path` or from constants."""

    def __init__(self, zip_file: ZipFile) -> None:
        self._zip = zip_file
        self._taken: set[str] = set()

    def new_path(self, folder: str, name: str) -> str:
        """Return an unused path in `folder` that resembles `name`, which may be any text."""
        stem, suffix = _safe_parts(name)
        path = f"{folder}/{stem}{suffix}"
        numbers = count(2)
        while _as_compared(path) in self._taken:
            path = f"{folder}/{stem} ({next(numbers)}){suffix}"
        self._taken.add(_as_compared(path))
        return path

    def write_bytes(self, path: str, data: bytes) -> None:
        """Add a file."""
        with self._open(path) as member:
            member.write(data)

    def write_json(self, path: str, value: object) -> None:
        """Add a file of JSON."""
        self.write_bytes(path, _encode(value) + b"\n")

    def write_list(self, path: str, items: Iterable[object]) -> None:
        """Add a JSON list, one item at a time. Without items, there is no file."""
        encoded = map(_encode, items)
        first = next(encoded, None)
        if first is None:
            return
        with self._open(path, may_be_huge=True) as member:
            for item in chain([b"[\n" + first], (b",\n" + later for later in encoded)):
                member.write(item)
            member.write(b"\n]\n")

    def _open(self, path: str, *, may_be_huge: bool = False) -> IO[bytes]:
        info = ZipInfo(path, time.localtime()[:6])
        info.compress_type = ZIP_DEFLATED
        info.external_attr = (stat.S_IFREG | 0o600) << 16  # so that the unpacked files are private too
        return self._zip.open(info, "w", force_zip64=may_be_huge)


@contextmanager
def new_archive(path: Path, *, overwrite: bool) -> Iterator[Archive]:
    """Yield an archive that gets the name `path` when the block succeeds. Only its owner can read the file.

    Raises `FileExistsError` if `path` exists, unless `overwrite` is set.
    """
    if not overwrite and os.path.lexists(path):  # now, rather than after all the work
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=".export-", suffix=".tmp")
    temporary = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            with ZipFile(file, "w") as zip_file:
                yield Archive(zip_file)
            file.flush()
            os.fsync(descriptor)
        if overwrite:
            temporary.replace(path)
        else:
            _rename_unless_taken(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def _rename_unless_taken(temporary: Path, path: Path) -> None:
    try:
        os.link(temporary, path)  # unlike a rename, a link never replaces a file
    except FileExistsError:
        raise
    except OSError:  # the file system has no links, as on a memory stick
        path.touch(mode=0o600, exist_ok=False)
        temporary.replace(path)


def _safe_parts(name: str) -> tuple[str, str]:
    """Return the stem and the suffix of a name for a single file or folder, which Windows allows too."""
    composed = unicodedata.normalize("NFC", name)
    safe = "".join(map(_safe_character, composed)).strip(" .")
    stem, suffix = os.path.splitext(safe)  # noqa: PTH122  # a `Path` depends on the system
    stem = _shorten(stem, _MAX_STEM_BYTES) or "unnamed"
    if _DEVICE.fullmatch(stem) or stem.startswith("-"):
        stem = f"_{stem}"
    return stem, _shorten(suffix, _MAX_SUFFIX_BYTES)


def _safe_character(character: str) -> str:
    is_of_word = unicodedata.category(character)[0] in "LMN"  # a letter, its accent or a number
    return character if is_of_word or character in _PUNCTUATION else "_"


def _shorten(text: str, max_bytes: int) -> str:
    return text.encode()[:max_bytes].decode(errors="ignore").rstrip(" .")


def _as_compared(path: str) -> str:
    """Return what is equal for two paths that macOS or Windows takes for the same file."""
    return unicodedata.normalize("NFKD", path.upper().casefold())


def _encode(value: object) -> bytes:
    # The escape of a lone surrogate is valid JSON too.
    return json.dumps(value, indent=2, ensure_ascii=False, allow_nan=False).encode(errors="backslashreplace")
