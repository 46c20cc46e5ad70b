"""The log gets no argument and no question. The store has them, for those who may read it."""

import asyncio
import logging
from contextlib import suppress

import pytest

from converge.app import App, TaskFailed
from converge.extensions.llm import LLMAgent, ScriptedProvider
from tests.core.app.workflows.durable_programs import virtual

pytestmark = pytest.mark.quick

SECRET = "hunter2"


def fail(*_):
    raise ConnectionError("the server is down")


@pytest.mark.parametrize("name", ["sign_up", "sign_up_again", "hang", "onboard", "desk"])
@virtual
async def test_the_lines_of_a_failed_task_name_it_without_what_it_was_given(name, caplog):
    app = App("memory")
    app.add("desk", LLMAgent, ScriptedProvider(fail))

    @app.task
    async def sign_up(password: str) -> None:
        fail()

    @app.task(retries=1)
    async def sign_up_again(password: str) -> None:
        fail()

    @app.task(timeout=1, retries=1)
    async def hang(password: str) -> None:
        await asyncio.sleep(60)

    @app.step
    async def send_mail(password: str) -> None:
        fail()

    @app.workflow
    async def onboard(password: str) -> None:
        await send_mail(password)

    caplog.set_level(logging.DEBUG, "converge")
    async with app.workers():
        handle = app.agents[name].submit(SECRET)
        with suppress(TaskFailed):
            await handle

    assert f"task {handle.id[:8]}, {name}, failed" in caplog.text
    assert SECRET not in caplog.text
