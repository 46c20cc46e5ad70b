"""The provider that the page on providers writes passes the contract."""

import re
from pathlib import Path
from typing import Any
lazy from collections.abc import Iterator

import pytest

from converge.testing.llm import LLMProviderContract
from tests.llm.providers.loopback import LoopbackVendor

ROOT = Path(__file__).parents[3]
RECIPE = "examples/recipes/own-provider.md"


def class_of_the_page(name: str, page: str) -> type[Any]:
    (block,) = (
        block
        for block in re.findall(r"^```python\n(.*?)^```", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)
        if f"class {name}" in block
    )
    names: dict[str, Any] = {}
    exec(compile(block, page, "exec"), names)
    made: type[Any] = names[name]
    return made


class TestEcho(LLMProviderContract):
    @pytest.fixture
    def subject(self) -> Any:
        return class_of_the_page("Echo", "docs/reference/llm-providers.md")()


@pytest.mark.soak
class TestOllama(LLMProviderContract):
    finishes = frozenset({"length"})

    @pytest.fixture
    def vendor(self) -> Iterator[LoopbackVendor]:
        with LoopbackVendor("ollama") as vendor:
            yield vendor

    @pytest.fixture
    def subject(self, vendor: LoopbackVendor) -> Any:
        return class_of_the_page("OllamaProvider", RECIPE)(base_url=vendor.url, timeout_sec=50)

    @pytest.fixture
    def impatient(self, vendor: LoopbackVendor) -> Any:
        return class_of_the_page("OllamaProvider", RECIPE)(base_url=vendor.url, timeout_sec=0.3)
