"""Reading what people save, pipe and type, with the same result in every locale."""

from __future__ import annotations

import codecs
import io
import json
import math
import os
import re
import unicodedata
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

_MAX_CHARACTERS: Final = 2**24
_PIECE_CHARACTERS: Final = 2**20
_MAX_DEPTH: Final = 64
_MARK_ERRORS: Final = "converge.mark"
_UNDECODABLE: Final = "\udcff"
_KEY_PART: Final = r"""[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\."""
_LONG_KEY: Final = rf"(?m)(?:^|[\[{{,])(?:{_KEY_PART}){{{_MAX_DEPTH}}}"  # tomllib takes quadratic time for these

codecs.register_error(_MARK_ERRORS, lambda error: (_UNDECODABLE, getattr(error, "end", 0)))


def read_text(
    file: str | os.PathLike[str] | IO[bytes],
    *,
    name: str | None = None,
    encoding: str | None = None,
    limit: int = _MAX_CHARACTERS,
) -> str:
    r"""Return the text of a path or a binary stream, without a byte order mark and with `\n` for each line end.

    A byte order mark decides the encoding, then `encoding`; otherwise it is UTF-8, UTF-16 or UTF-32, whatever the
    locale. Raises `OSError`, and `ValueError` for what is not text or has more than `limit` characters. The error
    calls the file `name`, by default its path, and has the number of the line.
    """
    pieces: list[str] = []  # joined only if they are within the limit, since that doubles their memory
    left = limit + 1
    line = 1
    with _open_text(file, encoding, newline=None) as stream:
        while left and (piece := stream.read(min(left, _PIECE_CHARACTERS))):
            _check_text(piece, stream.encoding, name or str(file), line)
            pieces.append(piece)
            left, line = left - len(piece), line + piece.count("\n")
    if not left:
        raise ValueError(f"{name or file} is longer than the limit of {limit:,} characters")
    return "".join(pieces)


def read_lines(
    file: str | os.PathLike[str] | IO[bytes],
    *,
    name: str | None = None,
    encoding: str | None = None,
    limit: int = _MAX_CHARACTERS,
) -> Iterator[str]:
    """Yield the lines as they arrive, each with the line end that it has. Like `read_text`, with `limit` for a line."""
    name = name or str(file)
    with _open_text(file, encoding, newline="") as stream:
        number = 1
        while line := stream.readline(limit + 1):
            _check_text(line, stream.encoding, name, number)
            if len(line) > limit:
                raise ValueError(f"{name}, line {number}: longer than the limit of {limit:,} characters")
            yield line
            number += 1


@contextmanager
def _open_text(
    file: str | os.PathLike[str] | IO[bytes], encoding: str | None, newline: str | None
) -> Iterator[io.TextIOWrapper]:
    with ExitStack() as stack:
        binary = stack.enter_context(Path(file).open("rb")) if isinstance(file, str | os.PathLike) else file
        start = binary.read(4)
        detected = json.detect_encoding(start)  # by the mark, or else by the zeros around an ASCII character
        if encoding is None or detected in ("utf-8-sig", "utf-16", "utf-32"):
            encoding = detected
        yield io.TextIOWrapper(io.BufferedReader(_Rewound(start, binary)), encoding, _MARK_ERRORS, newline)


class _Rewound(io.RawIOBase):
    """A stream with the bytes that were read from it put back in front: a pipe cannot seek."""

    def __init__(self, start: bytes, rest: IO[bytes]) -> None:
        self._start = io.BytesIO(start)
        self._read_rest = getattr(rest, "read1", rest.read)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:  # noqa: ANN401  # any writable buffer
        data = self._start.read(len(buffer)) or self._read_rest(len(buffer))
        buffer[: len(data)] = data
        return len(data)


def _check_text(text: str, encoding: str, name: str, first_line: int) -> None:
    for mark in ("\0", _UNDECODABLE):
        if mark in text:
            line = first_line + text.count("\n", 0, text.index(mark))
            problem = "it has a NUL character" if mark == "\0" else f"not {encoding.removesuffix('-sig')} text"
            raise ValueError(f"{name}, line {line}: {problem}; save it as UTF-8 text")


def decode_argument(text: str) -> str:
    """Return a command-line argument or environment variable as UTF-8 if it is that, else as the locale has it."""
    try:
        return os.fsencode(text).decode()
    except UnicodeError:
        return text


def path_from_text(text: str) -> Path:
    """Return the path with the UTF-8 name `text` in any locale. A part that exists in the locale's encoding stays."""
    path = Path(text)
    if text.isascii() or os.path.exists(text):  # noqa: PTH110  # it does not raise for a name that cannot be encoded
        return path
    name = os.fsdecode(decode_argument(path.name).encode(errors="surrogateescape"))
    return path if path.parent == path else path_from_text(str(path.parent)) / name


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML that is nested at most 64 deep and whose numbers fit in 64 bits.

    Raises `tomllib.TOMLDecodeError` for invalid syntax, and a plain `ValueError` beyond those limits.
    """
    import tomllib  # `converge --help` does not need it

    too_deep = ValueError(f"nested deeper than {_MAX_DEPTH}")
    too_large = ValueError("a number does not fit in 64 bits; put it in quotes if it is text")
    if text.count(".") >= _MAX_DEPTH and re.search(_LONG_KEY, text):
        raise too_deep
    try:
        table = tomllib.loads(text, parse_float=_toml_float)
    except RecursionError:
        raise too_deep from None
    except tomllib.TOMLDecodeError as error:
        error.args = (f"{error}{_odd_character(text, str(error))}",)
        raise
    except ValueError:
        raise too_large from None
    level: list[Any] = [table]
    for _ in range(_MAX_DEPTH + 1):
        if any(isinstance(each, int) and each.bit_length() > 64 for each in level):  # see the error
            raise too_large
        containers = (each.values() if isinstance(each, dict) else each for each in level if type(each) in (dict, list))
        if not (level := [item for each in containers for item in each]):
            return table
    raise too_deep


def _odd_character(text: str, error: str) -> str:
    """Name the character at the place of a TOML error if it is not ASCII: it may only look like a space or a quote."""
    if (place := re.search(r"line (\d+), column (\d+)\)$", error)) is None:
        return ""
    if error.startswith(("Invalid hex value", "Unescaped '\\'")):
        return r"; if that is a Windows path, put it in single quotes: 'C:\data'"
    found = text.split("\n")[int(place[1]) - 1][int(place[2]) - 1 :][:1]
    return "" if found.isascii() else f"; that is {unicodedata.name(found, ascii(found))}, so type it again in ASCII"


def _toml_float(text: str) -> float:
    if math.isinf(number := float(text)) and not text.endswith("inf"):
        raise ValueError(text)
    return number
