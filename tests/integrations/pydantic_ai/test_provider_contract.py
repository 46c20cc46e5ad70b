"""Pydantic AI's real vendor models, against a server on loopback that speaks as the vendors do."""

import asyncio

import pytest

from converge.pydantic_ai import PydanticAIProvider
from converge.testing.llm import LLMProviderContract
from tests.llm.providers.loopback import LoopbackVendor

pytestmark = pytest.mark.soak  # each test makes new clients; test_provider.py has a short version

KEY = "sk-0123456789abcdefABCDEF"


class OverLoopback(LLMProviderContract):
    key = KEY

    @pytest.fixture
    def vendor(self, monkeypatch):
        with LoopbackVendor(self.name) as vendor:
            monkeypatch.setenv(f"{self.name.upper()}_BASE_URL", vendor.url)
            monkeypatch.setenv(f"{self.name.upper()}_API_KEY", KEY)
            yield vendor

    @pytest.fixture
    def subject(self, vendor):
        provider = PydanticAIProvider(self.model)
        yield provider
        asyncio.run(provider.aclose())

    @pytest.fixture
    def impatient(self, vendor):
        return PydanticAIProvider(self.model, timeout_sec=0.3)


class TestOpenAI(OverLoopback):
    name = "openai"
    model = "openai-chat:gpt-4o"


@pytest.mark.filterwarnings("ignore:Sampling parameters")  # Pydantic AI drops the temperature
class TestAnthropic(OverLoopback):
    name = "anthropic"
    model = "anthropic:claude-haiku-4-5"
