"""Every code block runs here, names the test that runs it, or says why it cannot run."""

import json
import re
import tomllib
from pathlib import Path

import pytest

from converge.application.config import load_config
from converge.plugins import default_manager
from tests.docs.following import DATABASE, RUNNABLE, follow
from tests.docs.reader import PAGES, ROOT, Block, blocks_of
from tests.platforms import require_dask

pytestmark = pytest.mark.quick

OWN_TESTS = {
    "docs/platform.md": "tests/docs/test_platform_page.py",
    "docs/reference/simulation.md": "tests/docs/test_simulation_page.py",
    "docs/reference/write-a-store.md": "tests/core/testing/test_write_a_store_page.py",
    "docs/reference/write-a-transport.md": "tests/core/testing/test_write_a_transport_page.py",
}
"""Pages that take more than a folder and a shell to follow."""
NOT_RUN = {
    "converge mcp serve": "an MCP client starts it; see tests/mcp",
    "npm install": "it needs the npm registry",
    "pip install -e": "it changes the environment; tests/packaging/test_new_plugins.py uses one of its own",
    "converge submit code": "it needs a coding agent with an account",
    "converge fence": "sample output of a claim that was lost",
    "--token-env TEAM_TOKEN": "it needs two machines and a certificate",
    "CONVERGE_DISABLE_PLUGINS=acme": "it names plugins that do not exist",
}
"""Commands that cannot run on any page, and why."""


def read(page: Path) -> list[Block]:
    return [
        block
        for block in blocks_of(page)
        if block.language == "python" or not any(command in block.unwrapped for command in NOT_RUN)
    ]


STEPS = ("workers", "workflow", "agents", "model", "second-machine", "dashboard")
TUTORIAL = [f"docs/tutorial/{step}.md" for step in STEPS]
BLOCKS = {name: read(page) for page in PAGES if (name := str(page.relative_to(ROOT))) not in OWN_TESTS}
BLOCKS["tutorial"] = [block for step in TUTORIAL for block in BLOCKS.pop(step)]
CODE = [block for blocks in BLOCKS.values() for block in blocks if block.is_code and not block.is_excused]


@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=() if page == "README.md" else pytest.mark.soak)
        for page, blocks in BLOCKS.items()
        if any(block.language in RUNNABLE and not block.is_excused for block in blocks)
    ],
)
def test_a_reader_gets_what_the_page_shows(page: str, tmp_path: Path) -> None:
    follow(BLOCKS[page], tmp_path)


@pytest.mark.soak
def test_the_tutorial_works_without_postgresql(tmp_path: Path) -> None:
    (command,) = re.findall(r"Run `(export .*)` instead", (ROOT / TUTORIAL[4]).read_text())
    instead = Block(TUTORIAL[4], "", "sh", command)
    follow([instead if DATABASE in block.text else block for block in BLOCKS["tutorial"]], tmp_path)


def test_a_long_command_and_its_output_may_be_wrapped(tmp_path: Path) -> None:
    word = "x" * 50
    follow([Block("page.md:1", "", "console", f"$ echo {word} \\\n    {word}\n{word}\n{word}\n")], tmp_path)


@pytest.mark.parametrize(
    ("language", "text"),
    [("console", "$ echo 4\n5\n"), ("console", "$ echo 4 5\n4\n5\n"), ("sh", "false | cat"), ("python", "1/0")],
)
def test_a_wrong_example_is_caught(language: str, text: str, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=r"page\.md:1"):
        follow([Block("page.md:1", "", language, text)], tmp_path)


def test_a_block_that_cannot_run_here_says_why() -> None:
    assert [block.place for block in CODE if block.language not in (*RUNNABLE, "toml", "json")] == []
    assert [test for test in OWN_TESTS.values() if not (ROOT / test).exists()] == []


def test_every_json_block_is_json() -> None:
    assert all(json.loads(block.text) for block in CODE if block.language == "json")


@pytest.mark.parametrize("block", [block for block in CODE if block.language == "toml"], ids=lambda block: block.place)
def test_every_configuration_is_valid(block: Block, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if '"dask"' in block.text:
        require_dask()
    for name in re.findall(r'env = "(\w+)"', block.text):
        monkeypatch.setenv(name, "a secret of some length")
    tables, plugins = tomllib.loads(block.text), default_manager()
    kinds = {"store": "store", "transport": "transport", "admission": "admission", "provider": "llm_provider"}
    kinds["model"] = "llm_provider"
    for key in kinds.keys() & tables.keys():
        plugins.check_options(kinds[key], tables[key])
    if tables.keys() - {*kinds, "project"}:  # [project] belongs to a pyproject.toml
        (tmp_path / "converge.toml").write_text(block.text)
        plugins.check_options("executor", load_config(tmp_path / "converge.toml", environment={}).run.executor)


def test_the_examples_of_the_readme_run_one_after_the_other_in_one_shell(tmp_path: Path) -> None:
    """The first exports `CONVERGE_STORE`, and the chat names its own store. A script stands in for its browser."""
    blocks = BLOCKS["README.md"]
    (chat,) = [number for number, block in enumerate(blocks) if block.text.startswith("# shop.py")]
    script = "import asyncio, shop; shop.app.run(asyncio.sleep(0))"
    start_chat = Block("README.md", "", "console", f"$ python -c '{script}'\n$ ls shop.db\nshop.db\n")
    follow([*blocks[: chat + 1], start_chat, *blocks[chat + 1 :]], tmp_path)
