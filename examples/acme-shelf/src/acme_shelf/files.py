"""Atomic file writes: a reader sees either the old content or the new."""

import os
import zlib
from pathlib import Path

from converge.core.errors import StoreError


def replace_file(path: Path, content: bytes) -> None:
    """Replace the file with `content`, which survives a power cut once this returns."""
    fresh = path.with_name(path.name + ".new")
    with fresh.open("wb") as file:
        file.write(zlib.crc32(content).to_bytes(4) + content)
        file.flush()
        os.fsync(file.fileno())
    fresh.replace(path)
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(folder)  # makes the new name durable
    finally:
        os.close(folder)


def read_file(path: Path) -> bytes | None:
    """Return the content, or None without a file. Raise `StoreError` on damage."""
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    if zlib.crc32(content[4:]).to_bytes(4) != content[:4]:
        raise StoreError(f"{path}: the checksum is wrong; restore a backup")
    return content[4:]
