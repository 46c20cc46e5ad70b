"""Supervised child processes, as a plugin uses them."""

import os
import sys

import pytest

from converge.plugins.processes import Diagnostics, open_process, run_while

ENV = {"PATH": os.defpath, "API_KEY": "hunter22"}


async def test_a_failure_is_explained_without_secrets():
    diagnostics, lines = Diagnostics(ENV), []
    command = ["sh", "-c", 'printf "bad key\n$API_KEY" >&2; exit 3']
    async with open_process(command, diagnostics, env=ENV, on_stderr=lines.append) as (stdout, _):
        await stdout.read()
    assert diagnostics.explain("it failed") == "it failed; exit code 3; stderr: bad key ***"
    assert lines == [b"bad key", b"hunter22"]


async def test_a_program_can_close_its_output_and_exit_at_the_end_of_its_input():
    diagnostics, command = Diagnostics({}), ["sh", "-c", "exec >&-; read line; exit 4"]
    async with open_process(command, diagnostics, env=ENV, exit_grace_sec=60) as (stdout, _):
        assert await stdout.read() == b""
    assert diagnostics.exit_code == 4


@pytest.mark.skipif(sys.platform != "linux", reason="needs a subreaper")
async def test_a_detached_descendant_ends_with_the_block():
    command = ["sh", "-c", "setsid sh -c 'echo $$; exec sleep 60' & wait"]
    async with open_process(command, Diagnostics({}), env=ENV) as (stdout, _):
        pid = int(await stdout.readline())
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


async def test_a_missing_program_raises():
    with pytest.raises(FileNotFoundError, match="no-such-program"):
        async with open_process(["no-such-program"], Diagnostics({}), env=ENV):
            pass
    with pytest.raises(FileNotFoundError, match="no-such-program"):
        run_while(["no-such-program"], lambda: True, env=ENV, stall_sec=60)


def test_a_command_runs_only_while_its_condition_holds():
    assert run_while(["sh", "-c", "exit 3"], lambda: True, env=ENV, stall_sec=60) == 3
    assert run_while(["sh", "-c", "sleep 60; exit 3"], lambda: False, env=ENV, stall_sec=60) == 0
