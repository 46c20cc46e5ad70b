"""Clients of the vendors' own SDKs."""

import anthropic
import openai
from mistralai.azure.client import MistralAzure
from mistralai.client import Mistral
from mistralai.client.utils import BackoffStrategy, RetryConfig

RETRIES = RetryConfig("backoff", BackoffStrategy(1, 2, 1.1, 1000), retry_connection_errors=True)
CLIENTS = {
    "openai": ("openai", lambda url: openai.AsyncOpenAI(api_key="sk-own", base_url=url)),
    "azure": ("openai", lambda url: openai.AsyncAzureOpenAI(api_key="sk-own", azure_endpoint=url, api_version="1")),
    "anthropic": ("anthropic", lambda url: anthropic.AsyncAnthropic(api_key="sk-own", base_url=url)),
    "vertex": (
        "anthropic",
        lambda url: anthropic.AsyncAnthropicVertex(region="eu", project_id="p", access_token="sk-own", base_url=url),
    ),
    "bedrock": (
        "anthropic",
        lambda url: anthropic.AsyncAnthropicBedrock(api_key="sk-own", aws_region="eu-west-1", base_url=url),
    ),
    "mistral": ("mistral", lambda url: Mistral(api_key="sk-own", server_url=url, retry_config=RETRIES)),
    "mistral-azure": ("mistral", lambda url: MistralAzure(api_key="sk-own", server_url=url)),
}
