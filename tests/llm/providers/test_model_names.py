"""`model="vendor:name"` reaches that vendor with that vendor's key, wherever a provider is taken."""

import os
import runpy
from contextlib import aclosing

import attrs
import pytest

from converge.app import App
from converge.core.identity import Identity
from converge.extensions.llm import (
    FallbackProvider,
    KeyMissing,
    LLMAgent,
    LLMAgentOptions,
    OpenAIProvider,
    RecordingProvider,
    ScriptedProvider,
    as_chat_provider,
    retrying,
)
from converge.plugins import PluginError, PluginManager
from converge.testing.llm import Answer
from tests.docs.reader import ROOT, blocks_of
from tests.llm.providers.calling import HELLO
from tests.llm.providers.loopback import LoopbackVendor

ADDRESSES = {
    "gemini": "https://generativelanguage.googleapis.com/v1beta/openai",
    "openrouter": "https://openrouter.ai/api/v1",
    "deepseek": "https://api.deepseek.com/v1",
    "groq": "https://api.groq.com/openai/v1",
    "ollama": "http://localhost:11434/v1",
}
VENDORS = ["openai", "anthropic", "mistral", *ADDRESSES]


@pytest.fixture(autouse=True)
def _no_accounts(monkeypatch):
    for name in list(os.environ):
        if name.lower().startswith((*VENDORS, "google")):
            monkeypatch.delenv(name)


def agent_from(manager=None, **options):
    return (manager or PluginManager()).build("agent", {"use": "llm", **options}, identity=Identity.generate())


@pytest.mark.quick
def test_the_program_of_the_guide_answers(tmp_path, monkeypatch, capsys):
    program = tmp_path / "hello.py"
    program.write_text(next(iter(blocks_of(ROOT / "docs/models.md"))).text)
    with LoopbackVendor("anthropic") as server:
        server.will(Answer("Paris."))
        monkeypatch.setenv("ANTHROPIC_API_KEY", "key")
        monkeypatch.setenv("ANTHROPIC_BASE_URL", server.url)
        runpy.run_path(str(program), run_name="__main__")
    assert capsys.readouterr().out == "Paris.\n"


@pytest.mark.soak_except("openai-LLMAgent", "anthropic-llm")
@pytest.mark.parametrize("kind", ["llm", LLMAgent])
@pytest.mark.parametrize("vendor", VENDORS)
async def test_a_vendor_gets_its_key_and_the_whole_name(vendor, kind, monkeypatch):
    monkeypatch.setenv(f"{vendor.upper()}_API_KEY", "its-key")
    with LoopbackVendor("openai" if vendor in ADDRESSES else vendor) as server:
        server.will(Answer("Paris."))
        app = App("memory")
        monkeypatch.setenv(f"{vendor.upper()}_BASE_URL", server.url)
        # Mistral has no variable for its address.
        settings = {"base_url": server.url, "api_key": {"env": "MISTRAL_API_KEY"}} if vendor == "mistral" else {}
        guide = app.add("guide", kind, model={"use": f"{vendor}:maker/small:8b", **settings})
        async with app:
            assert await guide.ask("France?") == "Paris."
    (seen,) = server.seen
    assert seen.body["model"] == "maker/small:8b"
    assert "its-key" in str(seen.headers)


async def test_gemini_gets_a_pdf_as_an_image_url(monkeypatch):
    monkeypatch.setenv("GEMINI_API_KEY", "its-key")
    with LoopbackVendor("openai") as server:
        server.will(Answer("42 euros"))
        monkeypatch.setenv("GEMINI_BASE_URL", server.url)
        app = App("memory")
        reader = app.add("reader", "llm", model="gemini:m")
        async with app:
            await reader.ask("The total?", invoice=b"%PDF-1.4")
    (seen,) = server.seen
    file = seen.body["messages"][-1]["content"][-1]
    assert file == {"type": "image_url", "image_url": {"url": "data:application/pdf;base64,JVBERi0xLjQ="}}


@pytest.mark.parametrize("vendor", ADDRESSES)
async def test_another_vendor_gets_one_limit_and_nothing_of_the_account_with_openai(vendor, monkeypatch):
    for name in ("API_KEY", "ADMIN_KEY", "ORG_ID", "PROJECT_ID", "BASE_URL"):
        monkeypatch.setenv(f"OPENAI_{name}", "private")
    monkeypatch.setenv("OPENAI_CUSTOM_HEADERS", "Authorization: private\nX-Gateway: private")
    assert as_chat_provider(f"{vendor}:m").base_url == ADDRESSES[vendor]
    if vendor != "ollama":
        monkeypatch.setenv(f"{vendor.upper()}_API_KEY", "its-key")
    with LoopbackVendor("openai") as server:
        server.will(Answer("Paris."))
        monkeypatch.setenv(f"{vendor.upper()}_BASE_URL", server.url)
        async with aclosing(as_chat_provider(f"{vendor}:m")) as provider:
            await provider.complete([HELLO], max_output_tokens=7)
    (seen,) = server.seen
    assert "private" not in str(seen.headers)
    assert [value for name, value in seen.body.items() if name.startswith("max_")] == [7]


@pytest.mark.soak_cases("openrouter")
@pytest.mark.parametrize("vendor", sorted({*VENDORS} - {"ollama"}))
def test_a_missing_key_names_its_variable(vendor):
    with pytest.raises(KeyMissing, match=f"{vendor.upper()}_API_KEY"):
        agent_from(model=f"{vendor}:m").on_start()


@pytest.mark.parametrize(
    ("host", "url"),
    [("gpu", "http://gpu:11434/v1"), ("gpu:80", "http://gpu:80/v1"), ("https://ollama.com/", "https://ollama.com/v1")],
)
def test_ollama_is_where_its_own_command_looks(host, url, monkeypatch):
    monkeypatch.setenv("OLLAMA_HOST", host)
    assert as_chat_provider("ollama:m").base_url == url


def test_a_fallback_starts_without_one_of_its_keys_and_says_so(caplog):
    agent_from(model=FallbackProvider(["ollama:m", "groq:m"])).on_start()
    assert "GROQ_API_KEY" in caplog.text


def test_a_name_stands_wherever_a_provider_does(tmp_path):
    providers = [
        agent_from(provider="groq:m").provider,
        agent_from(model={"use": "fallback", "providers": ["groq:m", "ollama:n"]}).provider,
        LLMAgent(Identity.generate(), "groq:m").provider,
        FallbackProvider(["groq:m"]),
        retrying("groq:m"),
        RecordingProvider("groq:m", tmp_path / "talk.jsonl"),
    ]
    assert {provider.model for provider in providers} == {"m"}


def test_a_named_provider_can_be_described_and_built_again():
    manager = PluginManager()
    provider = manager.build("llm_provider", "groq:m")
    assert repr(manager.build("llm_provider", manager.describe(provider))) == repr(provider)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"model": "antropic:m"}, "deepseek, .*gemini, groq, .*Did you mean 'anthropic'"),
        ({"model": "gpt-5.4-mini"}, 'Write a model as "vendor:name"'),
        ({"model": "openai:"}, "needs the name of a model"),
        ({"model": "openai: m"}, "without spaces"),
        ({"model": "groq"}, "model.*is missing"),
        ({"model": {"use": "openai:m", "model": "n"}}, "names a model too"),
        ({"model": "openai:m", "provider": "anthropic"}, "either model or provider"),
        ({}, "name a model"),
    ],
)
def test_a_mistake_says_what_to_write(options, text):
    with pytest.raises(PluginError, match=text):
        agent_from(**options)
    with pytest.raises((PluginError, TypeError), match=text):
        LLMAgent(Identity.generate(), **options)


def test_any_plugin_takes_a_model_and_one_with_a_colon_keeps_its_name():
    manager = PluginManager()
    scripted = ScriptedProvider([])
    manager.override("llm_provider", "acme", OpenAIProvider)
    manager.override("llm_provider", "acme:eu", scripted)
    assert agent_from(manager, model="acme:large").provider.model == "large"
    assert agent_from(manager, provider="acme:eu").provider is scripted


def test_an_installed_plugin_keeps_the_name_of_a_vendor(tmp_path, monkeypatch):
    metadata = tmp_path / "my_ollama-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: my-ollama\nVersion: 1.0\n")
    entry = "ollama = converge.extensions.llm:ScriptedProvider"
    (metadata / "entry_points.txt").write_text(f"[converge.llm_providers]\n{entry}\n")
    monkeypatch.syspath_prepend(tmp_path)
    manager = PluginManager()
    assert manager.find("llm_provider", "ollama") is ScriptedProvider
    assert not any(plugin.clash for plugin in manager.list())
    manager.disable(["my-ollama"], source="a test")
    assert manager.build("llm_provider", "ollama:m").vendor == "ollama"


def test_the_options_of_a_subclass_may_have_a_model_of_their_own():
    @attrs.frozen(kw_only=True)
    class CarOptions(LLMAgentOptions):
        model: str = "estate"

    scripted = ScriptedProvider([])
    assert LLMAgent.from_options(CarOptions(provider=scripted), identity=Identity.generate()).provider is scripted
