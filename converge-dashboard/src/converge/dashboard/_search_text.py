"""The selector in the search box, where people do not quote values as they would for a shell."""

import re
import shlex

from converge.ops import parse_selector
lazy from converge.inspection import Selector

# Quotes count only around a whole word or a whole value. Anywhere else they are text, as in O'Brien.
_WORD = re.compile(r"""(?P<field>(?:[^\s'"=]*=)*)(?P<quoted>(?:'[^']*'|"(?:[^"\\]|\\.)*")+)(?!\S)|\S+""")
_TERM_START = re.compile(r"--|[\w.-]+=")
_FLAGS_WITH_TEXT = ("--session", "--user")


def is_selector(text: str) -> bool:
    """Return whether a search has a flag or a field, rather than only words."""
    return any(map(_TERM_START.match, text.split()))


def parse_search(text: str) -> Selector:
    """Like `parse_selector`, but a value without quotes runs up to the next flag or field: `customer=Ann Lee`."""
    words: list[str] = []
    value_start = None  # where the last word begins in `text`, if it may go on
    for found in _WORD.finditer(text):
        word = found[0]
        if found["quoted"]:
            words.append(found["field"] + shlex.split(found["quoted"])[0])
            value_start = None
        elif value_start is not None and not _TERM_START.match(word):
            words[-1] = text[value_start : found.end()]
        else:
            follows_flag = bool(words) and words[-1] in _FLAGS_WITH_TEXT
            value_start = found.start() if follows_flag or "=" in word else None
            words.append(word)
    return parse_selector(shlex.join(words))
