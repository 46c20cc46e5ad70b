"""What the environment holds for a vendor goes only to that vendor, or to the address in its own variable."""

import os
from contextlib import aclosing

import pytest

from converge.app import App
from converge.extensions.llm import KeyMissing, Rejected, as_chat_provider, relay
from converge.testing.llm import Answer
from tests.llm.providers.calling import HELLO
from tests.llm.providers.loopback import LoopbackVendor, Raw

VENDORS = ["openai", "anthropic", "mistral", "gemini", "openrouter", "deepseek", "groq", "ollama"]
KEYLESS = ["openai", "ollama"]


@pytest.fixture(autouse=True)
def _accounts(monkeypatch):
    for name in list(os.environ):
        if name.lower().startswith(tuple(VENDORS)):
            monkeypatch.delenv(name)
    for vendor in (*VENDORS, "google"):
        monkeypatch.setenv(f"{vendor.upper()}_API_KEY", f"private-{vendor}")
    for name in ("OPENAI_ADMIN_KEY", "OPENAI_ORG_ID", "OPENAI_PROJECT_ID", "ANTHROPIC_AUTH_TOKEN"):
        monkeypatch.setenv(name, f"private-{name}")
    for name in ("OPENAI_CUSTOM_HEADERS", "ANTHROPIC_CUSTOM_HEADERS"):
        monkeypatch.setenv(name, "X-Gateway: private-header")


def server_for(vendor):
    return LoopbackVendor(vendor if vendor in ("anthropic", "mistral") else "openai")


def provider_at(vendor, url, **options):
    return as_chat_provider({"use": f"{vendor}:m", "base_url": url, **options})


async def headers_sent(server, provider):
    server.will(Answer("Paris."))
    async with aclosing(provider):
        await provider.complete([HELLO])
    return str(server.seen[-1].headers)


@pytest.mark.parametrize("vendor", KEYLESS)
async def test_an_agent_asks_another_server_without_the_account(vendor):
    with server_for(vendor) as server:
        server.will(Answer("Paris."))
        app = App("memory")
        guide = app.add("guide", "llm", model={"use": f"{vendor}:m", "base_url": server.url})
        async with app:
            assert await guide.ask("The capital?") == "Paris."
    assert "private" not in str(server.seen[0].headers)


@pytest.mark.parametrize("vendor", VENDORS)
async def test_another_server_gets_only_the_key_that_the_program_names(vendor, monkeypatch):
    monkeypatch.setenv("SERVER_KEY", "its-own")
    with server_for(vendor) as server:
        headers = await headers_sent(server, provider_at(vendor, server.url, api_key={"env": "SERVER_KEY"}))
    assert "its-own" in headers
    assert "private" not in headers


@pytest.mark.parametrize("vendor", sorted({*VENDORS} - {*KEYLESS}))
def test_a_provider_that_needs_a_key_refuses_another_server_without_one(vendor):
    with pytest.raises(KeyMissing, match=f"{vendor.upper()}_API_KEY is not sent to this server.*api_key="):
        provider_at(vendor, "https://llm.example.com/v1").check_ready()


async def test_a_server_that_asks_for_a_key_is_explained():
    with server_for("openai") as server:
        server.will(Raw(b'{"error": {"message": "no such key"}}', "application/json", 401))
        async with aclosing(provider_at("openai", server.url)) as provider:
            with pytest.raises(Rejected, match=r"no such key; OPENAI_API_KEY is not sent to this server.*api_key="):
                await provider.complete([HELLO])


@pytest.mark.parametrize(
    ("vendor", "others"), [("openai", ["OPENAI_ORG_ID", "OPENAI_PROJECT_ID", "header"]), ("anthropic", ["header"])]
)
async def test_the_address_in_the_vendors_variable_gets_the_account(vendor, others, monkeypatch):
    with server_for(vendor) as server:
        monkeypatch.setenv(f"{vendor.upper()}_BASE_URL", server.url)
        headers = await headers_sent(server, as_chat_provider(f"{vendor}:m"))
    assert [name for name in (vendor, *others) if f"private-{name}" not in headers] == []


@pytest.mark.parametrize("is_in_variable", [True, False])
async def test_behind_a_relay_it_counts_where_the_relay_leads(is_in_variable, monkeypatch):
    app = App("memory")

    @app.task
    async def ask() -> str:
        async with relay(server.url) as url:
            return await headers_sent(server, provider_at("openai", url))

    with server_for("openai") as server:
        if is_in_variable:
            monkeypatch.setenv("OPENAI_BASE_URL", server.url)
        async with app.workers():
            assert ("private" in await ask.submit()) == is_in_variable


@pytest.mark.parametrize(
    ("url", "gets_key"),
    [
        ("https://api.groq.com/openai/v1", True),
        ("http://api.groq.com/openai/v1", False),
        ("https://api.groq.com.example.com/v1", False),
        ("https://api.openai.com/v1", False),
        ("https://gateway.example:443/ann/", True),
        ("https://gateway.example/ann/v1", True),
        ("https://gateway.example/anna", False),
        ("https://gateway.example:8443/ann", False),
        ("http://gateway.example/ann", False),
    ],
)
def test_only_the_vendors_domain_and_the_address_in_its_variable_count(url, gets_key, monkeypatch):
    monkeypatch.setenv("GROQ_BASE_URL", "https://gateway.example/ann")
    try:
        provider_at("groq", url).check_ready()  # it sends nothing
        has_key = True
    except KeyMissing:
        has_key = False
    assert has_key == gets_key
