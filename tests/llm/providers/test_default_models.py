"""The default models are those that the vendors' libraries list. When one is deprecated, choose its successor."""

import inspect
import warnings
from typing import get_args

import openai.types.shared.chat_model
from anthropic.types import ModelParam
from openai.types import ChatModel

from converge.extensions.llm import AnthropicProvider, ChatMessage, OpenAIProvider
from converge.testing.llm import Answer
from tests.llm.providers.loopback import LoopbackVendor


def test_openai_lists_the_default_model_and_has_not_deprecated_it() -> None:
    model = OpenAIProvider("sk-0123").model
    assert model in get_args(ChatModel)
    _, _, deprecated = inspect.getsource(openai.types.shared.chat_model).partition("Deprecated values:")
    assert deprecated
    assert f'"{model}"' not in deprecated


async def test_anthropic_lists_the_default_model_and_has_not_deprecated_it() -> None:
    with LoopbackVendor("anthropic") as vendor, warnings.catch_warnings():
        warnings.simplefilter("error")  # the library warns of deprecated models
        provider = AnthropicProvider("sk-0123", base_url=vendor.url)
        vendor.will(Answer("Hello."))
        await provider.complete([ChatMessage("user", "Hello")])
        await provider.aclose()
    listed, _ = get_args(ModelParam)
    assert provider.model in get_args(listed)
