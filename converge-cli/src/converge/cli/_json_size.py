"""Refusing JSON that would fill the memory: `[],` is 3 bytes in a file, and some hundred while it is submitted."""

import re
from typing import Final

_MAX_DELIMITERS: Final = 2**22
_DELIMITERS: Final = ",:[{"  # each begins a key or a value
_UP_TO_DELIMITER: Final = re.compile(r'(?:"(?:[^"\\]++|\\.)*+"|[^",:\[{]++)*+[,:\[{]', re.DOTALL)


def check_json_size(text: str, what: str) -> None:
    """Raise `ValueError` if `text`, which errors call `what`, has too many keys and values. It does not parse them."""
    if len(text) <= _MAX_DELIMITERS or sum(map(text.count, _DELIMITERS)) <= _MAX_DELIMITERS:
        return
    position = 0
    for _ in range(_MAX_DELIMITERS + 1):  # again, without those in strings
        if (found := _UP_TO_DELIMITER.match(text, position)) is None:
            return
        position = found.end()
    raise ValueError(
        f"{what} has more than the limit of {_MAX_DELIMITERS:,} keys and values; "
        "submit rows, or pass the name of a file"
    )
