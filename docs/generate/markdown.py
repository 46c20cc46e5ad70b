"""The parts of a page, in the Markdown that GitHub, GitLab and the site all read in the same way."""

import re
lazy from collections.abc import Iterable

MARK = "<!-- generated"
"""Begins the comment below the title of each generated page."""


def page(title: str, origin: str, blocks: Iterable[str]) -> str:
    """Return a page with those of `blocks` that are not empty. `origin` says what to edit instead of the page."""
    comment = f"{MARK} from {origin}. Do not edit this page: run `make reference`. -->"
    return "\n\n".join([f"# {title}", comment, *filter(None, blocks)]) + "\n"


def table(header: list[str], rows: Iterable[Iterable[str]]) -> str:
    """Return a table, or "" if it has no rows."""
    lines = [_row(row) for row in rows]
    if not lines:
        return ""
    return "\n".join([_row(header), "|---" * len(header) + "|", *lines])


def _row(cells: Iterable[str]) -> str:
    # A bar ends a cell even between backticks.
    texts = [" ".join(cell.split()).replace("|", r"\|") for cell in cells]
    return "|" + "".join(f" {text} |" if text else " |" for text in texts)


def fenced(language: str, code: str) -> str:
    """Return a block of code."""
    return f"```{language}\n{code}\n```"


def anchor_of(heading: str) -> str:
    """Return the anchor that a heading with this text gets."""
    return re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")
