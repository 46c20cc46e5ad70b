"""Makes the site's front page and sidebar from Markdown links, which a repository's viewer can follow too.

- An `index.md` lists its pages as `- [title](page.md)`. In the top one, each heading is a group of the sidebar.
- The table in `reference/index.md` puts each page of rules under the first guide of its row.
"""

import posixpath
import re
from pathlib import Path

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


def setup(app: Sphinx) -> dict[str, bool]:
    """Connect that step."""
    app.connect("source-read", _add_sidebar)
    return {"parallel_read_safe": True}
