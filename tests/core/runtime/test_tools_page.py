"""What the page on tools says is so: it names each isolation, and its configuration is valid."""

import re
from pathlib import Path

import attrs
import pytest

from converge.application._plugins import ConfiguredPlugins
from converge.core.agent import Agent
from converge.core.tools import _ISOLATIONS
from converge.plugins import default_manager
from converge.runtime.executor import StandardExecutorOptions, _ProcessExecutorOptions
lazy from converge.application.config import load_config
lazy from converge.runtime.errors import Refused

pytestmark = pytest.mark.quick

DOCS = Path(__file__).parents[3] / "docs/reference"
PAGE = (DOCS / "tools.md").read_text("utf-8")
OPTIONS = (DOCS / "options.md").read_text("utf-8")
RUNTIME = (DOCS / "runtime.md").read_text("utf-8")


def test_every_place_where_a_tool_runs_is_on_the_page() -> None:
    assert set(re.findall(r'^\| `"(\w+)"`', PAGE, re.MULTILINE)) == set(_ISOLATIONS)


def test_every_option_of_the_executors_is_explained_with_its_default() -> None:
    section = OPTIONS.partition('## `executor "standard"`')[2].partition("\n## ")[0]
    assert set(re.findall(r"^- `(\w+)`: ", section, re.MULTILINE)) == {
        field.name for field in attrs.fields(StandardExecutorOptions)
    }
    missing = {field.name for field in attrs.fields(StandardExecutorOptions)} - {
        field.name for field in attrs.fields(_ProcessExecutorOptions)
    }
    assert missing == {"tool_isolation"}
    assert f"`{StandardExecutorOptions().tool_timeout_sec}`" in section
    assert f"`{StandardExecutorOptions().max_result_bytes}`" in section


def test_the_configuration_on_the_page_is_one(tmp_path: Path) -> None:
    (text,) = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
    file = tmp_path / "converge.toml"
    file.write_text(f'{text}[[agents]]\nuse = "researcher"')
    with default_manager().override("agent", "researcher", Agent):
        ConfiguredPlugins(load_config(file, environment={})).check()


async def test_the_handlers_on_the_page_of_the_runtime_carry_out_what_they_say() -> None:
    block = next(each for each in re.findall(r"```python\n(.*?)```", RUNTIME, re.DOTALL) if "HANDLERS" in each)
    made: dict[str, object] = {"__name__": "page"}
    exec(compile(block, "docs/reference/runtime.md", "exec", dont_inherit=True), made)
    ((kind, shout),) = made["HANDLERS"].items()  # type: ignore[attr-defined]  # a mapping
    assert await shout(kind("hey")) == "HEY"
    with pytest.raises(Refused):
        await shout(kind(""))
