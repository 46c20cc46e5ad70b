"""Puts each page of rules under its guide in the sidebar. The table in `reference/index.md` says which those are."""

import re
from pathlib import Path

lazy from sphinx.application import Sphinx

_ROW = re.compile(r"(?m)^\| \[[^\]]+\]\(\.\./([\w-]+)\.md\) \|(.*)")
_LINK = re.compile(r"\]\(([\w-]+)\.md\)")


def _add_rule_pages(app: Sphinx, page: str, source: list[str]) -> None:
    """Append a hidden list of contents. In the page's own file, a repository's web page would show it as code."""
    rows = dict(_ROW.findall(Path(app.srcdir, "reference/index.md").read_text("utf-8")))
    if page in rows:
        entries = "".join(f"reference/{name}\n" for name in _LINK.findall(rows[page]))
        source[0] += f"\n```{{toctree}}\n:hidden:\n\n{entries}```\n"


def setup(app: Sphinx) -> dict[str, bool]:
    """Connect that step."""
    app.connect("source-read", _add_rule_pages)
    return {"parallel_read_safe": True}
