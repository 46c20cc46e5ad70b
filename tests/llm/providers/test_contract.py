"""The real libraries of the vendors, against a server that speaks as they do: one contract for all."""

from typing import Any, ClassVar
lazy from collections.abc import Iterator

import pytest

from converge.extensions.llm import AnthropicProvider, MistralProvider, OpenAIProvider
from converge.testing.llm import LLMProviderContract
from tests.llm.providers.loopback import LoopbackVendor

KEY = "sk-0123456789abcdefABCDEF"


class OverLoopback(LLMProviderContract):
    key = KEY
    provider: ClassVar[type[Any]]
    name: ClassVar[str]

    @pytest.fixture
    def vendor(self) -> Iterator[LoopbackVendor]:
        with LoopbackVendor(self.name) as vendor:
            yield vendor

    @pytest.fixture
    def subject(self, vendor: LoopbackVendor) -> Iterator[Any]:
        provider = self.provider(KEY, base_url=vendor.url, timeout_sec=50)
        yield provider
        provider.close()

    @pytest.fixture
    def impatient(self, vendor: LoopbackVendor) -> Any:
        return self.provider(KEY, base_url=vendor.url, timeout_sec=0.3)


@pytest.mark.guarantee(
    "A model call ends within",
    tests=[
        "test_no_answer_in_time_is_a_timeout",
        "test_a_call_does_not_block_the_event_loop",
        "test_a_failure_is_the_error_that_says_what_to_do",
        "test_the_key_is_not_shown",
    ],
)
class TestOpenAI(OverLoopback):
    provider = OpenAIProvider
    name = "openai"


class TestAnthropic(OverLoopback):
    provider = AnthropicProvider
    name = "anthropic"


class TestMistral(OverLoopback):
    provider = MistralProvider
    name = "mistral"
