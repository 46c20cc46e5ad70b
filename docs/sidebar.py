"""Makes the site's front page and sidebar from Markdown links, which a repository's viewer can follow too.

- An `index.md` lists its pages as `- [title](page.md)`. In the top one, each heading is a group of the sidebar.
- The table in `reference/index.md` puts each page of rules under the first guide of its row.
- The page of each module is under `reference/api.md`.
"""

import posixpath
import re
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

lazy from docutils import nodes
lazy from sphinx.addnodes import toctree
lazy from sphinx.application import Sphinx

_DOCS = Path(__file__).parent
_ITEM = re.compile(r"(?m)^- \[.*\]\(([\w./-]+)\.md\)$")
_ROW = re.compile(r"(?m)^\| \[[^\]]+\]\(\.\./([\w-]+)\.md\)[^|]*\|(.*)")
_RULE_PAGE = re.compile(r"\]\(([\w-]+)\.md\)")


def groups_under(page: str) -> dict[str, list[str]]:
    """Return the pages right below `page` in the sidebar, by the caption of their group. "" is no caption.

    A page is named by its path in `docs/`, without the suffix.
    """
    if page == "index":
        sections = (_DOCS / "index.md").read_text("utf-8").split("\n## ")[1:]
        return {section.partition("\n")[0]: _ITEM.findall(section) for section in sections}
    if page == "reference/api":
        return {"": sorted(f"{page}/{module.stem}" for module in (_DOCS / page).glob("*.md"))}
    folder, name = posixpath.split(page)
    if name == "index":
        targets = _ITEM.findall((_DOCS / f"{page}.md").read_text("utf-8"))
        pages = [posixpath.normpath(f"{folder}/{target}") for target in targets]
        # On the site, the files of `spec/` are inside `docs/`.
        return {"": [below.removeprefix("../") for below in pages]}
    rules_by_guide = dict(_ROW.findall((_DOCS / "reference/index.md").read_text("utf-8")))
    rule_pages = [f"reference/{rules}" for rules in _RULE_PAGE.findall(rules_by_guide.get(page, ""))]
    return {"": rule_pages} if rule_pages else {}


def _front_page(contents: str) -> str:
    """Return the README, with `contents` as its last section."""
    readme = (_DOCS.parent / "README.md").read_text("utf-8")
    # The site has no page for the other files of the repository, so links to those become text.
    readme = re.sub(r"\[([^\]]*)\]\((?!docs/|https?:|#)[^)]*\)", r"\1", readme)
    readme = readme.replace("](docs/index.md)", "](#contents)").replace("](docs/", "](")
    return readme + "\n" + re.sub(r"(?m)^#", "##", contents)


def _add_sidebar(_app: Sphinx, page: str, source: list[str]) -> None:
    if page == "index":
        source[0] = _front_page(source[0])
    for caption, pages in groups_under(page).items():
        options = f":caption: {caption}\n" if caption else ""
        entries = "".join(f"/{below}\n" for below in pages)
        source[0] += f"\n```{{toctree}}\n:hidden:\n{options}\n{entries}```\n"


def _without_sections(contents: nodes.bullet_list) -> nodes.bullet_list:
    """Return a copy of a page's table of contents with only its title, and the pages below it."""
    contents = contents.deepcopy()
    for title in contents.children:
        for sections in [child for child in title.children if isinstance(child, nodes.bullet_list)]:
            if sections.next_node(toctree) is None:
                title.remove(sections)
    return contents


def _speed_up_sidebar(app: Sphinx) -> None:
    """Draw the sidebar from the titles alone. For each page, Sphinx would copy the sections of all pages."""

    @cache
    def titles() -> dict[str, nodes.bullet_list]:
        return {page: _without_sections(contents) for page, contents in app.env.tocs.items()}

    def replace_toctree(_app: Sphinx, _page: str, _template: str, context: dict[str, Any], _tree: object) -> None:
        draw = context["toctree"]

        def draw_from_titles(**options: object) -> str:
            with patch.object(app.env, "tocs", titles()):
                return draw(**options)

        context["toctree"] = draw_from_titles

    app.connect("html-page-context", replace_toctree, priority=100)  # before the theme draws it


def setup(app: Sphinx) -> dict[str, bool]:
    """Connect the steps."""
    _speed_up_sidebar(app)
    app.connect("source-read", _add_sidebar)
    return {"parallel_read_safe": True}
