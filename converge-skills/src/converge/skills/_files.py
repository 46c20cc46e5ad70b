"""Reads the files of one skill, and leaves out those that a model must not or cannot read."""

import codecs
import logging
import re
import unicodedata
from typing import Final
lazy from collections.abc import Iterator
lazy from pathlib import Path

_MAX_FILE_BYTES: Final = 512 * 1024  # half of an executor's default limit for a result
# How PNG, JPEG, GIF, WebP and PDF begin. `LLMAgent` shows such bytes to its model as a file.
_IMAGE_OR_PDF: Final = re.compile(rb"\x89PNG\r\n\x1a\n|\xff\xd8\xff|GIF8[79]a|RIFF....WEBP|%PDF-", re.DOTALL)

_log = logging.getLogger("converge.skills")


class UnreadableFile(ValueError):
    """A file that no model gets. The text says why."""


class _BinaryFile(UnreadableFile):
    """A file such as a font or an archive."""


def real_folder_of(skill_folder: Path) -> Path:
    """Return the folder in which all files of a skill must be, once their links are followed."""
    real_folder = skill_folder.resolve()
    # Kubernetes keeps the files of a ConfigMap in a hidden folder, and links to them.
    mounted = (real_folder / "..data").resolve()
    is_config_map = mounted.is_dir() and mounted.parent == real_folder
    return mounted if is_config_map else real_folder


def read_files(root: Path) -> dict[str, str | bytes]:
    """Return the texts, images and PDFs below the real folder `root` by their paths, and log what is left out."""
    files: dict[str, str | bytes] = {}
    for file in _list_files(root, root, parents=()):
        try:
            files[normalize_path(file.relative_to(root).as_posix())] = read_file(file, root)
        except UnreadableFile as error:
            is_expected = isinstance(error, _BinaryFile)  # many public skills have fonts and templates
            _log.log(logging.INFO if is_expected else logging.WARNING, "%s is left out: %s", file, error)
    return files


def read_file(file: Path, root: Path) -> str | bytes:
    """Return the text of `file`, or the bytes of an image or a PDF. Raises `UnreadableFile`."""
    real_file = file.resolve()
    if not _is_visible_in(root, real_file):
        raise UnreadableFile("it is a link out of its skill, or to a hidden file; copy the file into the skill")
    if not real_file.is_file():
        raise UnreadableFile("it is not a regular file, or is a broken link")
    try:
        with real_file.open("rb") as stream:
            content = stream.read(_MAX_FILE_BYTES + 1)
    except OSError as error:
        raise UnreadableFile(f"it cannot be read: {error.strerror}") from None
    if len(content) > _MAX_FILE_BYTES:
        raise UnreadableFile(f"it has more than {_MAX_FILE_BYTES // 1024} KiB; split it")
    return content if _IMAGE_OR_PDF.match(content) else _decode(content)


def normalize_path(path: str) -> str:
    """Return `path` as a key of `read_files`. macOS may store a letter and its accent apart."""
    printable = path.encode(errors="replace").decode()  # a name that is not UTF-8 could not be stored in a result
    return unicodedata.normalize("NFC", printable).replace("\\", "/").removeprefix("./")


def list_visible(folder: Path) -> list[Path]:
    """Return the entries of `folder` that are not hidden, sorted in the same way on each system."""
    entries = [entry for entry in folder.iterdir() if not entry.name.startswith(".")]
    return sorted(entries, key=lambda entry: entry.name)


def _list_files(folder: Path, root: Path, parents: tuple[Path, ...]) -> Iterator[Path]:
    """Yield all below `folder` that is no folder of the skill. `parents` are the real folders that lead to it."""
    parents = (*parents, folder.resolve())
    for entry in list_visible(folder):
        target = entry.resolve()
        is_own_folder = _is_visible_in(root, target) and target.is_dir()
        if not is_own_folder:
            yield entry
        elif target not in parents:  # else it is a link that leads in a circle
            yield from _list_files(entry, root, parents)


def _is_visible_in(root: Path, real_path: Path) -> bool:
    if not real_path.is_relative_to(root):
        return False
    return not any(part.startswith(".") for part in real_path.relative_to(root).parts)


def _decode(content: bytes) -> str:
    """Return a text with the line ends of Unix, so that a checkout on Windows gives the same prompt."""
    # Such a file has NULs too, but it is a text, so leaving it out deserves a warning.
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise UnreadableFile("it is UTF-16; save it as UTF-8")
    if b"\0" in content:
        raise _BinaryFile("it is binary; if it is a text, save it as UTF-8")
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise UnreadableFile(f"line {line} is not UTF-8; save the file as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")
