"""SmolLM2 behind the server of llama.cpp.

With 135 million parameters it shows, in seconds, that everything between an agent and a real model works. With 1.7
billion it also gives right answers. The tests need `llama-server` on the PATH and `pip install --group real-model`, and
download 3.7 GB from Hugging Face once.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path
lazy from collections.abc import AsyncIterator, Iterator

import pytest

from converge.extensions.llm import OpenAIProvider
from tests.e2e.conftest import wait_for

LISTENING = re.compile(r"listening on (http://127\.0\.0\.1:\d+)\s")


@pytest.fixture(scope="session")
def model_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a server with the small model."""
    yield from serve("135M", tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="session")
def larger_model_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a server with the larger model, which always picks the likeliest token."""
    yield from serve("1.7B", tmp_path_factory.mktemp("model"), "--temp", "0")


def serve(size: str, folder: Path, *options: str) -> Iterator[str]:
    if (program := shutil.which("llama-server")) is None:
        pytest.skip("no llama-server on the PATH; install llama.cpp, for example from conda-forge")
    model, log = folder / "smollm2.gguf", folder / "server.log"
    subprocess.run([sys.executable, Path(__file__).with_name("convert.py"), size, model], check=True)
    command = [program, "--model", model, "--host", "127.0.0.1", "--port", "0", "--offline", "--jinja"]
    command += ["--ctx-size", "2048", "--parallel", "1", "--threads", "1", *options]
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as server:
        try:
            wait_for(lambda: LISTENING.search(log.read_text()) or server.poll() is not None, "llama-server to start")
            listening = LISTENING.search(log.read_text())
            assert listening, log.read_text()
            yield f"{listening[1]}/v1"
        finally:
            server.kill()
    model.unlink()  # pytest keeps the folders of its last runs


@pytest.fixture
async def provider(model_url: str) -> AsyncIterator[OpenAIProvider]:
    """A provider of the model."""
    provider = OpenAIProvider(model="smollm2", base_url=model_url)
    yield provider
    await provider.aclose()
