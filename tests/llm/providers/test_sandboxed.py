"""A real provider under `converge_sandbox` fails at once, and names the sandbox."""

import socket
import time

import pytest

from converge.app import App, TaskFailed
from converge.extensions.llm import FallbackProvider, LLMAgent, RecordingProvider, as_chat_provider, retrying


@pytest.fixture(params=["online", "offline"])
def url(request, monkeypatch):
    def no_lookup(*_args, **_options):
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setenv("OPENAI_API_KEY", "sk-0123456")
    with socket.create_server(("127.0.0.1", 0)) as server:
        if request.param == "offline":
            monkeypatch.setattr(socket, "getaddrinfo", no_lookup)
        yield f"http://localhost:{server.getsockname()[1]}/v1"


def provider_at(url, vendor="openai"):
    return as_chat_provider({"use": vendor, "model": "m", "base_url": url, "api_key": {"env": "OPENAI_API_KEY"}})


def assert_names_the_sandbox(provider):
    app = App()
    clerk = app.add("clerk", LLMAgent, provider)
    began = time.time()
    with pytest.raises(TaskFailed, match="converge_sandbox and simulations allow no connections"):
        app.run(clerk.ask("Is there tea?"))
    assert time.time() - began < 1  # virtual seconds, so no retry has waited


@pytest.mark.soak_except("online-openai", "online-anthropic", "online-mistral", "online-gemini", "online-ollama")
@pytest.mark.parametrize("vendor", ["openai", "anthropic", "mistral", "gemini", "ollama"])
def test_each_vendor(converge_sandbox, url, vendor):
    assert_names_the_sandbox(provider_at(url, vendor))


@pytest.mark.soak_except("offline")
def test_a_model_of_pydantic_ai(converge_sandbox, url, monkeypatch):
    pytest.importorskip("converge.pydantic_ai")
    monkeypatch.setenv("OPENAI_BASE_URL", url)
    assert_names_the_sandbox({"use": "pydantic-ai", "model": "openai:m"})


@pytest.mark.soak_except("online")
def test_wrappers_pass_it_on_and_nothing_is_recorded(converge_sandbox, url, tmp_path):
    wrapped = FallbackProvider([retrying(provider_at(url)), provider_at(url)])
    assert_names_the_sandbox(RecordingProvider(wrapped, tmp_path / "talk.jsonl"))
    assert not (tmp_path / "talk.jsonl").exists()
