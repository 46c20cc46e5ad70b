"""Highlights the lines of an example that a comment above the example names.

    <!-- highlight: `@app.step` `once_key` -->

marks each line that contains one of these texts. Line numbers would go stale with each edit, and a repository's web
page would show Sphinx's own option as text. `tests/docs/test_pages.py` checks that each text has a line.
"""

import re

from docutils import nodes
lazy from sphinx.application import Sphinx

_COMMENT = "<!-- highlight: "
_TEXT = re.compile(r"`([^`]+)`")


def _highlight_lines(_app: Sphinx, page: nodes.document) -> None:
    for comment in page.findall(nodes.raw):
        if not comment.astext().lstrip().startswith(_COMMENT):
            continue
        texts = _TEXT.findall(comment.astext())
        example = comment.next_node(nodes.literal_block, descend=False, siblings=True)
        lines = enumerate(example.astext().splitlines(), start=1)
        numbers = [number for number, line in lines if any(text in line for text in texts)]
        example["highlight_args"] = {"hl_lines": numbers}


def setup(app: Sphinx) -> dict[str, bool]:
    """Connect that step."""
    app.connect("doctree-read", _highlight_lines)
    return {"parallel_read_safe": True}
