"""The pages hang together: every page is listed, every link leads somewhere, every Python block is Python."""

import ast
import re
import tomllib
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

from docs import sidebar
from docs.generate.markdown import anchor_of
from tests.docs.reader import BLOCK, GENERATED, MANUAL, PAGES, ROOT, SITE, WIDTH, blocks_of

pytestmark = pytest.mark.quick

DOCS = ROOT / "docs"
GUIDES = sorted({*DOCS.glob("*.md"), *DOCS.glob("tutorial/*.md"), *DOCS.glob("recipes/*.md")} - {DOCS / "index.md"})
REFERENCE = sorted({*DOCS.glob("reference/*.md")} - {*GENERATED})
README = ROOT / "README.md"
LONG_LINES = 25
PAGE_PATH = re.compile(r"\b(?:docs|spec)/[\w/-]+\.md")
FENCE = re.compile(r"(?ms)^ *```.*?^ *```$")
OTHER_MARKDOWN = ("benchmarks/**/*.md", "deploy/**/*.md", "examples/*/README.md", "converge-*/src/**/*.md")
# 0.1 to 0.9, unless it is a part of a longer number, or has a unit, as in "0.1 s", "0.1 to 10 s" or "0.1, 0.5 and 2 s".
OLD_VERSION = re.compile(
    r"(?<![\d.])0\.[1-9](?:\.\d+)?(?!\.?\d)(?!(?:(?:, | to | and |\u2013)[\d.]+)* ?(?:%|(?:[mµ]?s|seconds|[kMG]i?B)\b))"
)


def blocks(language: str) -> list[tuple[str, str]]:
    return [(block.place, block.text) for page in PAGES for block in blocks_of(page) if block.language == language]


@cache
def anchors_of(page: Path) -> set[str]:
    """Return the anchors that a repository's viewer gives the headings of `page`. It numbers repeated ones."""
    headings = re.findall(r"(?m)^#+ (.*)", FENCE.sub("", page.read_text()))
    counts = Counter(anchor_of(re.sub(r"\]\([^)]*\)", "", heading)) for heading in headings)
    return {f"{anchor}-{number}" if number else anchor for anchor, count in counts.items() for number in range(count)}


def broken_links(page: Path) -> list[str]:
    """Return the links and images of `page` that lead nowhere in a repository's viewer."""
    prose = re.sub(r"`[^`\n]*`", "", FENCE.sub("", page.read_text()))
    broken = []
    for link in re.findall(r"\]\((?!https?://|mailto:)([^)]*)\)", prose):
        path, _, anchor = link.partition("#")
        target = (page.parent / (path or page.name)).resolve()
        # The files in `docs/spec` only hold the places of those in `spec/` on the site.
        is_shown = target.exists() and target.parent != DOCS / "spec" and not target.is_relative_to(DOCS / "_build")
        if not is_shown or (anchor and anchor not in anchors_of(target)):
            broken.append(link)
    return broken


def test_every_link_leads_to_its_file_and_heading() -> None:
    pages = sorted({*PAGES, *GENERATED, *(file for pattern in OTHER_MARKDOWN for file in ROOT.glob(pattern))})
    assert [f"{page.relative_to(ROOT)}: {link}" for page in pages for link in broken_links(page)] == []


def test_a_missing_file_heading_or_image_is_a_broken_link(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# class `App`\n## Next\n## Next\n```python\n# comment\nhandlers[0](code)\n```\n"
        "[`App`](#class-app) [a](page.md#next-1) [b](https://example.com) `[c](code.md)`\n"
        "[d](gone.md) ![e](gone.png) [`f`](page.md#converge.app.App) [g](#comment) [h](#next-2)\n"
    )
    assert broken_links(page) == ["gone.md", "gone.png", "page.md#converge.app.App", "#comment", "#next-2"]


def test_no_page_has_markup_of_sphinx_which_a_repository_would_show_as_text() -> None:
    assert [block.place for page in PAGES for block in blocks_of(page) if block.language.startswith("{")] == []
    assert [
        page for page in PAGES if re.search(r"\{(py:\w+|ref|doc|term)\}`|(?m:^:::)", BLOCK.sub("", page.read_text()))
    ] == []


def test_every_test_that_a_page_names_exists() -> None:
    named = {path for page in PAGES + GENERATED for path in re.findall(r"\btests/\w+/[\w/]+\.py", page.read_text())}
    assert [path for path in named if not (ROOT / path).exists()] == []


def sidebar_from(page):
    below = [child for group in sidebar.groups_under(page).values() for child in group]
    return [page, *(descendant for child in below for descendant in sidebar_from(child))]


def test_every_page_is_in_the_sidebar_once():
    assert sorted(DOCS / f"{page}.md" for page in sidebar_from("index")) == SITE


@pytest.mark.parametrize("index", sorted(set(MANUAL) & set(DOCS.rglob("index.md"))), ids=lambda page: page.parent.name)
def test_the_contents_call_each_page_by_its_title(index):
    links = re.findall(r"(?m)(?:^- |^\| |, | \| )\[([^\]]+)\]\(([\w./-]+\.md)\)", index.read_text())
    titles = [(text, (index.parent / target).read_text().partition("\n")[0]) for text, target in links]
    assert titles
    assert [(text, title) for text, title in titles if not title.startswith(f"# {text}")] == []


def test_every_page_that_the_source_names_exists() -> None:
    named = {path for file in ROOT.glob("converge-*/src/**/*.py") for path in PAGE_PATH.findall(file.read_text())}
    assert named
    assert [path for path in named if not (ROOT / path).exists()] == []


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: str(page.relative_to(DOCS)))
def test_a_guide_is_short_and_shows_what_it_says(page: Path) -> None:
    assert words_of_prose(page) <= 900
    text = BLOCK.sub("\0", page.read_text())  # each example or diagram leaves a mark
    sections = re.split(r"(?m)^##+ ", text.partition("\n## Next\n")[0])  # the last one is a list of links
    bare = [section.partition("\n")[0] for section in sections if "\0" not in section and "![" not in section]
    assert len(bare) <= 0.4 * len(sections), f"no example or picture in {bare}"


@pytest.mark.parametrize("page", REFERENCE, ids=lambda page: page.name)
def test_a_written_page_of_the_reference_is_short(page: Path) -> None:
    assert words_of_prose(page) <= 1_800, "move facts to their homes; see docs/contributing/docs.md"
    assert "all rules" not in page.read_text().partition("\n")[0]


def words_of_prose(page: Path) -> int:
    """Count the words outside code blocks, without the targets of links and the bars of tables."""
    prose = re.sub(r"\]\([^)]*\)", "]", BLOCK.sub("", page.read_text()))
    return sum(bool(re.search(r"\w", word)) for word in prose.split())


@pytest.mark.parametrize("page", [README, *sorted(MANUAL)], ids=lambda page: str(page.relative_to(ROOT)))
def test_code_fits_the_column_of_the_site(page: Path) -> None:
    # The reference also shows records and outputs as they are.
    shown = [block for block in blocks_of(page) if page in (README, *GUIDES) or block.language == "python"]
    too_wide = [
        f"{block.place}: {line}"
        for block in shown
        for line in block.text.splitlines()
        if len(line) > WIDTH and block.language != "mermaid"
    ]
    assert too_wide == []


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: str(page.relative_to(DOCS)))
def test_a_long_example_highlights_the_lines_that_matter(page: Path) -> None:
    examples = [block for block in blocks_of(page) if block.language == "python"]
    assert [block.place for block in examples if block.text.count("\n") > LONG_LINES and not block.highlights] == []


def test_every_highlight_has_its_line() -> None:
    for page in MANUAL:
        marked = [block for block in blocks_of(page) if block.highlights]
        assert len(marked) == page.read_text().count("\n<!-- highlight:"), f"{page}: put it right above the block"
        assert [(block.place, text) for block in marked for text in block.highlights if text not in block.text] == []


def notes_on_old_versions(text: str) -> list[str]:
    prose = re.sub(r"`[^`\n]*`", "", BLOCK.sub("", text))
    prose = re.sub(r"\|[\d. ]+(?=\|)", "", prose)  # a cell with only a number is a measurement
    return [line for line in prose.splitlines() if OLD_VERSION.search(line)]


def test_only_the_changelog_speaks_of_earlier_releases() -> None:
    pages = {*PAGES, DOCS / "reference/limits.md"} - {ROOT / "CHANGELOG.md"}
    notes = [
        f"{page.relative_to(ROOT)}: {note}"
        for page in sorted(pages)
        for note in notes_on_old_versions(page.read_text())
    ]
    assert notes == [], "move these to CHANGELOG.md, or give the figure its unit"


def test_an_old_version_is_told_from_a_figure() -> None:
    notes = ["It differs in 0.9.", "0.2.0 stored less.", "Both 0.1 and 0.2 stop."]
    others = ["It is new in 0.10.", "After 0.1, 0.5 and 2.5 s.", "0.25 of 0.3 kB", "`delay=0.1`", "127.0.0.1"]
    assert notes_on_old_versions("\n".join(notes + others)) == notes


def test_every_python_block_is_python() -> None:
    found = blocks("python")
    assert found
    for page, text in found:
        is_cell = page.startswith("docs/recipes/notebook.md")
        compile(text, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT if is_cell else 0)


def test_every_toml_block_is_toml() -> None:
    found = blocks("toml")
    assert found
    for page, text in found:
        try:
            tomllib.loads(text)
        except tomllib.TOMLDecodeError as error:
            pytest.fail(f"{page}: {error}")


def test_no_file_names_the_host_of_a_package_index_or_a_path_of_a_machine() -> None:
    hosts = ("pypi" + ".org", "pythonhosted" + ".org", "/home" + "/", "/root" + "/")
    files = [*PAGES, *GENERATED, *ROOT.glob("*.toml"), *ROOT.glob("converge-*/pyproject.toml"), ROOT / "Makefile"]
    assert [(str(file), host) for file in files for host in hosts if host in file.read_text()] == []
