"""Prepares the pages for sphinx-llm, which writes `llms.txt`, `llms-full.txt` and each page as Markdown."""

import re
import textwrap
from pathlib import Path

from docutils import nodes
from sphinx.addnodes import download_reference, toctree
from sphinxcontrib.mermaid import mermaid
lazy from sphinx.application import Sphinx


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
    for download in list(page.findall(download_reference)):
        download.replace_self(nodes.inline(text=download.astext()))
    for description in list(page.findall(nodes.meta)):
        description.parent.remove(description)


def _pages_under(app: Sphinx, page: str) -> list[str]:
    """Return `page`, and the pages below it in the sidebar."""
    children = app.env.toctree_includes.get(page, [])
    return [page, *(below for child in children for below in _pages_under(app, child))]


def _group_pages(app: Sphinx, error: Exception | None) -> None:
    """Give `llms.txt` the groups of the sidebar, in place of its one list of pages."""
    file = Path(app.outdir, "llms.txt")
    if error is not None or app.builder.name != "html" or not file.exists():
        return
    opening, _, listing = file.read_text("utf-8").partition("## Pages\n")
    lines = {found[1]: found[0] for found in re.finditer(r"(?m)^- \[.*?\]\(([\w/.-]+)\.md\).*\n", listing)}
    ending = listing.rpartition([*lines.values()][-1])[2]
    text = opening + lines.pop("index")
    for group in app.env.get_doctree("index").findall(toctree):
        pages = [page for top in group["includefiles"] for page in _pages_under(app, top)]
        text += f"\n## {group['caption']}\n\n" + "".join(lines.pop(page) for page in pages if page in lines)
    file.write_text(text + "".join(lines.values()) + ending, "utf-8")


def setup(app: Sphinx) -> dict[str, bool]:
    """Connect the steps."""
    app.connect("build-finished", _group_pages, priority=200)  # after sphinx-llm has written the file
    app.connect("doctree-read", _describe)
    app.connect("doctree-resolved", _simplify)
    return {"parallel_read_safe": True}
