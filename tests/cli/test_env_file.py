"""`converge run --env-file`."""

import os
import subprocess
import sys
from unittest.mock import patch

import pytest

from tests.cli.test_reload import reloading

PROGRAM = """
import os
from converge.app import App

app = App()
REGION = os.environ["SHOP_REGION"]

@app.task
def region() -> str:
    return REGION
"""
PRINTER = """
import os
print([os.environ.get(f"SHOP_{name}") for name in "ABC"], flush=True)
os._exit(0)
"""


@pytest.fixture(autouse=True)
def _same_environment():
    with patch.dict(os.environ):
        yield


def seen_at_import(folder, *options):
    (folder / "printer.py").write_text(PRINTER)
    command = [sys.executable, "-m", "converge.cli", "run", "printer.py", *options]
    return subprocess.check_output(command, cwd=folder, text=True).strip()


def test_the_environment_wins_and_then_the_last_file(tmp_path):
    os.environ.update(SHOP_A="shell", PYTHON_DOTENV_DISABLED="1")
    (tmp_path / ".env").write_text('SHOP_A=file\r\nexport SHOP_B="${SHOP_A} #1" # note\r\nSHOP_C=first')
    (tmp_path / "local").write_text("SHOP_C=last", "utf-8-sig")
    assert seen_at_import(tmp_path, "--env-file", ".env", "--env-file", "local") == "['shell', 'shell #1', 'last']"


def test_any_character_can_be_set_in_an_ascii_locale(tmp_path):
    os.environ.update(LC_ALL="C")
    (tmp_path / ".env").write_text("SHOP_A=café", "utf-8")
    assert seen_at_import(tmp_path, "--env-file", ".env").startswith("['caf")


def test_nothing_is_read_without_the_option(tmp_path):
    (tmp_path / ".env").write_text("SHOP_A=file")
    assert seen_at_import(tmp_path) == "[None, None, None]"


def test_the_variables_choose_the_store_and_reach_each_process_after_a_restart(tmp_path):
    (tmp_path / ".env").write_text("SHOP_REGION=north\nCONVERGE_STORE=sqlite:tasks.db")
    (tmp_path / "jobs.py").write_text(PROGRAM)
    with reloading(tmp_path, "jobs.py", "--processes", "2", "--env-file", ".env") as run:
        run.says(": running")
        (tmp_path / "jobs.py").write_text(PROGRAM.replace("return REGION", "return REGION.upper()"))
        run.says(": running", times=2)
        assert run.result(run.submit("region")) == "NORTH"


@pytest.mark.parametrize(
    "line", [b'KEY="secret', b"KEY: secret", b"secret", b"set KEY=secret", b'$env:KEY="secret"', b"KEY=secret\xe9"]
)
def test_a_bad_line_is_named_but_not_shown(converge, tmp_path, line):
    (tmp_path / ".env").write_bytes(b"SHOP_A=secret\n\n\n" + line + b"\n")
    done = converge("run", "--debug", "--env-file", ".env")
    assert done.code == 2
    assert ".env, line 4: " in done.err
    assert "secret" not in done.out + done.err


@pytest.mark.parametrize("command", ["check", "doctor"])
def test_the_other_commands_that_import_the_program_read_the_file(converge, tmp_path, command):
    converge("init")
    converge("submit", "add")
    (tmp_path / "jobs.py").write_text(PROGRAM)
    (tmp_path / ".env").write_text("SHOP_REGION=north")

    def printed(*options):
        line = [sys.executable, "-m", "converge.cli", command, *options]
        done = subprocess.run(line, cwd=tmp_path, text=True, capture_output=True, check=False)
        return done.stdout + done.stderr

    assert "SHOP_REGION" in printed()
    with_file = printed("--env-file", ".env")
    assert "SHOP_REGION" not in with_file
    assert "--env-file" not in with_file


def test_a_missing_file_is_an_error(converge):
    done = converge("run", "--env-file", ".env")
    assert done.code == 2
    assert "cannot read .env: No such file or directory; check the path" in done.err


def test_a_new_project_keeps_the_file_out_of_git(converge, tmp_path):
    converge("init")
    assert ".env" in (tmp_path / ".gitignore").read_text().splitlines()
