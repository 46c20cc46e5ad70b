"""Prepares the pages for sphinx-llm, which writes `llms.txt`, `llms-full.txt` and each page as Markdown."""

import textwrap

from docutils import nodes
from sphinx.addnodes import download_reference
from sphinx.application import Sphinx
from sphinxcontrib.mermaid import mermaid


def _describe(_app: Sphinx, page: nodes.document) -> None:
    """Give the page its line in `llms.txt`. The default has escaped markup, and ends in the middle of a word."""
    opening = page.next_node(nodes.paragraph)
    if opening is not None:
        description = textwrap.shorten(opening.astext(), 200, placeholder=" …")
        page.append(nodes.meta(name="description", content=description))


def _simplify(app: Sphinx, page: nodes.document, _name: str) -> None:
    """Replace what the Markdown builder would drop, or would link to a wrong path."""
    if app.builder.name != "llms-markdown":
        return
    for diagram in list(page.findall(mermaid)):
        diagram.replace_self(nodes.literal_block(text=diagram["code"], language="mermaid"))
    for image in list(page.findall(nodes.image)):
        image.replace_self(nodes.inline(text=f"(Picture: {image['alt']})"))
    for kind in (nodes.abbreviation, download_reference):  # the `*` in a signature is an abbreviation
        for node in list(page.findall(kind)):
            node.replace_self(nodes.inline(text=node.astext()))
    for description in list(page.findall(nodes.meta)):
        description.parent.remove(description)


def setup(app: Sphinx) -> dict[str, bool]:
    """Connect both steps."""
    app.connect("doctree-read", _describe)
    app.connect("doctree-resolved", _simplify)
    return {"parallel_read_safe": True}
