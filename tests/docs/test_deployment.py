"""The commands of the systemd unit and of the Dockerfile start, report health, and stop as the pages say."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.reader import ROOT, blocks_of, environment, eventually, free_port

pytestmark = pytest.mark.soak
(UNIT,) = (block.text for block in blocks_of(ROOT / "docs/service.md") if block.language == "ini")
UNIT = UNIT.replace("/srv/shop/.venv", sys.prefix)
SETTINGS = dict(re.findall(r"(?m)^(\w+)=(.*)", UNIT))
DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text()
HEALTHCHECK, CMD = (json.loads(words) for words in re.findall(r"CMD (.*)", DOCKERFILE))


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    (tmp_path / "shop.service").write_text(UNIT)
    done = subprocess.run(["systemd-analyze", "verify", tmp_path / "shop.service"], capture_output=True, text=True)
    assert (done.returncode, "shop.service" in done.stderr) == (0, False), done.stderr


@pytest.mark.parametrize("command", [shlex.split(SETTINGS["ExecStart"]), CMD], ids=["unit", "container"])
def test_the_service_works_again_after_a_kill_and_stops_cleanly(command: list[str], tmp_path: Path) -> None:
    port = free_port()

    def start(*words: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [word.replace(":9464", f":{port}") for word in words], cwd=tmp_path, env=environment(tmp_path)
        )

    assert start("converge", "init", ".").wait() == 0
    for stop in (subprocess.Popen.kill, subprocess.Popen.terminate):
        service = start(*command)
        try:
            assert eventually(lambda: start(*HEALTHCHECK).wait() == 0)
            assert start("converge", "submit", "add", '{"a": 2, "b": 3}', "--wait", "60").wait() == 0
        finally:
            stop(service)
            service.wait(int(SETTINGS["TimeoutStopSec"]))
    assert service.returncode == int(SETTINGS["SuccessExitStatus"])
