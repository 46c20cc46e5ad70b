"""The adapter of the guide "Write an adapter" passes the contract of agents."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

GUIDE = Path(__file__).parents[2] / "docs/write-an-adapter.md"
SAMPLE = "same_requests or approv or backtest"


@pytest.mark.timeout(900)
@pytest.mark.parametrize("chosen", [SAMPLE, pytest.param("", marks=pytest.mark.soak)], ids=["sample", "all"])
def test_the_adapter_of_the_guide_passes_the_contract(chosen, tmp_path):
    source = tmp_path / "source"
    for name, text in re.findall(r"```\w+\n# (\S+)\n(.*?)```", GUIDE.read_text(), re.DOTALL):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text(text)
    install = ["install", "--quiet", "--no-index", "--no-build-isolation", "--target", tmp_path / "installed", source]
    subprocess.run([sys.executable, "-m", "pip", *install], check=True)

    environment = os.environ | {"PYTHONPATH": str(tmp_path / "installed")}
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "test_tiny.py", "-k", chosen]
    ran = subprocess.run(command, cwd=source, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
