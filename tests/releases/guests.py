"""A gateway and a guest, run by their commands. write_store.py and test_stores.py use it, since e29b501."""

import os
import re
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from click.testing import CliRunner

from converge.cli.main import cli

ROOT = Path(__file__).parents[2]


def guests_command(*arguments):
    """What `converge guests` prints. It must succeed."""
    result = CliRunner().invoke(cli, ["guests", *arguments], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


@contextmanager
def running(folder, store, *arguments):
    """Run `converge guests` with the clock of this process. Yields the process, and its output up to its key's id."""
    command = [sys.executable, "-u", "-m", "tests.releases.record", "converge", str(time.time()), "guests", *arguments]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "CONVERGE_STORE": store}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            output = ""
            while " id is " not in output:
                line = process.stdout.readline()
                assert line, f"converge guests {arguments[0]} has exited: {output}"
                output += line
            yield process, output
        finally:
            process.kill()


@contextmanager
def gateway(folder, address):
    """Serve the store at `address`. Yields the process, its URL and the host's id."""
    with running(folder, address, "serve", "--listen", "127.0.0.1:0", "--key", "host.pem") as (process, output):
        yield process, re.search(r"http://[\d.]+:\d+", output)[0], output.split()[-1]


@contextmanager
def lab(folder, url, invitation):
    """Run guest_app.py as a guest of the gateway at `url`, with a store of its own. Yields the id of its key."""
    invitation = re.sub(r"http://[\d.]+:\d+", url, invitation)  # each gateway has another port
    offers = ("--offer", "lab", "--offer", "mirror", "--offer", "ocr")
    arguments = ("join", "tests.releases.guest_app", invitation, "--state", "lab", *offers)
    with running(folder, "sqlite:lab.db", *arguments) as (_, output):
        yield output.split()[-1]
