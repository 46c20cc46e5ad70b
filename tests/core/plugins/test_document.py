import re
from pathlib import Path

import pytest

from converge.plugins import KINDS, PluginManager, PluginOptionsError

pytestmark = pytest.mark.quick

TEXT = (Path(__file__).parents[3] / "docs/reference/plugins.md").read_text("utf-8")


def test_the_code_on_the_page_runs_from_top_to_bottom() -> None:
    blocks = re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL)
    assert len(blocks) == 2
    namespace: dict[str, object] = {"__name__": "page"}
    for block in blocks:
        exec(compile(block, "docs/reference/plugins.md", "exec", dont_inherit=True), namespace)


def test_the_page_says_where_each_kind_is_named() -> None:
    for kind in KINDS:
        assert f"| `{kind}` | " in TEXT


def test_the_error_shown_on_the_page_is_what_one_gets() -> None:
    namespace: dict[str, object] = {"__name__": "page"}
    exec(
        compile(
            re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL)[0],
            "docs/reference/plugins.md",
            "exec",
            dont_inherit=True,
        ),
        namespace,
    )
    manager = PluginManager()
    manager.override("store", "shelf", namespace["Shelf"])
    table = {"use": "shelf", "path": "p", "pasword": "x", "size": "5"}
    with pytest.raises(PluginOptionsError) as caught:
        manager.build("store", table, where="converge.toml [store]")
    assert f"```text\n{caught.value}\n```" in TEXT
