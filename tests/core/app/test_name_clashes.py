"""A name belongs to one function: a run is refused while another program offers a different one under that name."""

import asyncio
import subprocess
import sys

import pytest

from converge.app import App
from converge.runtime.errors import ConfigError

pytestmark = pytest.mark.real_starts

PLAIN = "@app.task\nasync def send() -> None: ..."
NAMED = "@app.task(name='send')\nasync def send() -> None: ..."
AGENT = "@app.agent\nasync def send() -> None: ..."
SUBSCRIBER = "@app.topic('paid', int).subscribe(each='deployment')\nasync def send(event: int) -> None: ..."


@pytest.fixture
def program(tmp_path):
    def load(name, code, module=None):
        """Return an app of the module `name`, with `code` from `module`."""
        scope = {"__name__": name, "__file__": str(tmp_path / f"{name}.py"), "App": App}
        exec(f"app = App({f'sqlite:{tmp_path}/tasks.db'!r})", scope)
        exec(code, scope | {"__name__": module or name})
        return scope["app"]

    return load


@pytest.mark.parametrize(
    ("first", "second"),
    [(PLAIN, PLAIN), (NAMED, PLAIN), (PLAIN, AGENT), (SUBSCRIBER, SUBSCRIBER)],
    ids=["tasks", "one name=", "agent", "subscribers"],
)
async def test_another_function_of_the_name_is_refused_until_the_first_run_stops(program, first, second):
    sms = program("sms", second)
    async with program("mail", first).workers():
        with pytest.raises(ConfigError, match=r"sms, .*send.*the program mail .* name="):
            async with sms.workers():
                pass
        async with sms:  # it only submits
            pass
    async with sms.workers():
        pass


@pytest.mark.parametrize(
    ("name", "code", "module"),
    [("mail", PLAIN, "moved"), ("other", PLAIN, "mail"), ("sms", NAMED, "sms")],
    ids=["same program", "same module", "both name="],
)
async def test_the_same_function_runs_twice(program, name, code, module):
    second = program(name, code, module)
    async with program("mail", code).workers(), second.workers():
        assert await second._registered["send"].submit() is None


KILLED = f"""
import os
from converge.app import App
app = App("sqlite:tasks.db")
{PLAIN}
async def main():
    os._exit(0)
app.run(main())
"""


@pytest.mark.skipif(sys.platform == "win32", reason="there, the heartbeat has to run out")
async def test_a_run_that_has_died_on_this_machine_holds_no_name(program, tmp_path):
    await asyncio.to_thread(subprocess.run, [sys.executable, "-c", KILLED], cwd=tmp_path, check=True, timeout=50)
    sms = program("sms", PLAIN)
    async with sms.workers():
        assert await sms._registered["send"].submit() is None
