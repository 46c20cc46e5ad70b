"""The program that each kind of work waits for. It fails at the file `fail`, and succeeds after the file `deployed`."""

import asyncio
import subprocess

SCRIPT = "echo run >> runs/$0; until [ -e fail ] || [ -e deployed ]; do sleep 0.1; done; test -e deployed"


def run_program(kind):
    return _result(kind, subprocess.call(["/bin/sh", "-c", SCRIPT, kind]))


async def await_program(kind):
    program = await asyncio.create_subprocess_exec("/bin/sh", "-c", SCRIPT, kind)
    return _result(kind, await program.wait())


def _result(kind, code):
    if code:
        raise RuntimeError(f"the program of {kind} has ended with {code}")
    return "exported"
