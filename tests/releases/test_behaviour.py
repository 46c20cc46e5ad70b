"""Programs of a release whose behaviour a later release changed without a word. Each runs as a user would run it."""

import json
import os
import subprocess
import sys
import textwrap
from contextlib import aclosing

import pytest

from converge.extensions.llm import ChatMessage, OpenAIProvider, Rejected
from converge.testing.llm import Answer
from tests.llm.providers.loopback import LoopbackVendor, Raw

PROJECT = {"pyproject.toml": "", "converge.toml": '[store]\nuse = "sqlite"\npath = "shop.db"\n'}


def run(folder, files, *arguments, **variables):
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(textwrap.dedent(text))
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("CONVERGE_", "PYTEST_"))}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=environment | variables, capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def test_protected_work_outlives_its_parent_in_coroutines_and_in_processes(tmp_path):
    program = """
        import asyncio, time
        from pathlib import Path
        from converge.app import App

        app = App()

        @app.task
        async def child(name: str) -> None:
            Path(name).touch()
            while not Path("go").exists():
                await asyncio.sleep(0.02)

        @app.task
        async def shields() -> None:
            await asyncio.wait_for(asyncio.shield(child.submit("shielded")), 0.5)

        @app.task(concurrency=1)
        def gives_up() -> None:
            child.submit("given up").result(timeout=0.5)

        @app.task(concurrency=1)
        def cleans_up() -> None:
            try:
                Path("begun").touch()
                time.sleep(60)
            finally:
                child.submit("cleanup")

        async def until_exists(name):
            while not Path(name).exists():
                await asyncio.sleep(0.02)

        async def main():
            await asyncio.gather(shields.submit(), gives_up.submit(), return_exceptions=True)
            handle = cleans_up.submit()
            await until_exists("begun")
            handle.cancel()
            while len(children := [each for each in app.tasks.list_tasks() if each.objective == "child"]) < 3:
                await asyncio.sleep(0.02)
            Path("go").touch()
            for each in children:
                print(each.inputs["name"], (await asyncio.to_thread(app.tasks.wait, each.id)).state.value)

        if __name__ == "__main__":
            app.run(main())
    """
    lines = run(tmp_path, PROJECT | {"jobs.py": program}, "jobs.py").stdout.splitlines()
    assert sorted(lines) == ["cleanup completed", "given up completed", "shielded completed"]


@pytest.mark.soak
def test_a_function_runs_while_another_has_all_shared_processes(tmp_path):
    program = """
        import asyncio, os, time
        from pathlib import Path
        from converge.app import App

        app = App()

        @app.task
        def watch() -> bool:
            Path("watching").touch()
            end = time.monotonic() + 30
            while not Path("delivered").exists() and time.monotonic() < end:
                time.sleep(0.02)
            return Path("delivered").exists()

        @app.task
        def deliver(is_last: bool) -> int:
            if is_last:
                Path("delivered").touch()
            return os.getpid()

        async def main():
            watchers = [watch.submit() for _ in range(2)]
            while not Path("watching").exists():
                await asyncio.sleep(0.02)
            pids = await asyncio.gather(*[deliver.submit(number == 49) for number in range(50)])
            print(len(set(pids)) <= 2, await asyncio.gather(*watchers))

        if __name__ == "__main__":
            if hasattr(os, "sched_setaffinity"):
                os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
            app.run(main())
    """
    assert run(tmp_path, {"jobs.py": program}, "jobs.py").stdout == "True [True, True]\n"


STAND_IN = """
    from converge.app import App

    app = App()

    @app.task
    async def send_invoice() -> None: ...

    def test_it():
        app.run(send_invoice.submit())
        app.run(send_invoice.submit())

    if __name__ == "__main__":
        test_it()
"""


@pytest.mark.soak
def test_a_script_says_once_that_it_works_on_the_store_of_the_project_above_it(tmp_path):
    files = PROJECT | {"tests/test_it.py": STAND_IN, "beside.py": STAND_IN}
    (notice,) = run(tmp_path, files, "tests/test_it.py").stderr.splitlines()
    assert f"test_it.py uses the sqlite store of {tmp_path / 'converge.toml'}" in notice
    for advised in ("memory", notice.rpartition("CONVERGE_STORE=")[2]):
        assert f"CONVERGE_STORE={advised}" in notice
        assert run(tmp_path, {}, "tests/test_it.py", CONVERGE_STORE=advised).stderr == ""
    assert run(tmp_path, {}, "beside.py").stderr == ""


@pytest.mark.soak
def test_pytest_shows_that_notice_for_a_test_that_passes(tmp_path):
    files = PROJECT | {"tests/test_it.py": STAND_IN}
    said = run(tmp_path, files, "-m", "pytest", "-W", "error", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1").stdout
    assert "test_it.py uses the sqlite store of" in said


@pytest.mark.soak
@pytest.mark.parametrize(("count", "copies"), [(None, 1), (2, 2)])
def test_processes_says_which_agents_it_does_not_copy_and_how_to_get_copies(tmp_path, count, copies):
    program = """
        import os
        from converge.app import App
        from converge.core.agent import Agent, AgentState

        app = App()

        class Writer(Agent):
            def on_start(self):
                open(f"started{os.getpid()}", "w").close()
                self.context.wake()

            def decide(self, messages, tasks):
                self.state = AgentState.OFFLINE
                return []

        writer = app.add("writer", Writer)
    """
    entry = "" if count is None else f'[[agents]]\nfunction = "jobs:writer"\ncount = {count}\n'
    files = PROJECT | {"jobs.py": program, "converge.toml": PROJECT["converge.toml"] + entry}
    said = run(
        tmp_path, files, "-m", "converge.cli", "run", "jobs.py", "--processes=2", "--set=run.until=writer"
    ).stderr
    assert len([*tmp_path.glob("started*")]) == copies
    assert said.count("only one copy of writer runs") == (count is None)
    assert ('function = "jobs:writer", count = 2' in said) == (count is None)


def refusal(status, message):
    return Raw(json.dumps({"error": {"message": message}}).encode(), status=status)


NO_PERMISSION = refusal(401, "You have insufficient permissions. Missing scopes: api.responses.write.")


@pytest.fixture
def openai_itself(monkeypatch):
    """Returns a stand-in, and a provider that takes it for OpenAI: only the vendor's library learns the address."""
    with LoopbackVendor("openai") as server:

        def make(**options):
            monkeypatch.delenv("OPENAI_BASE_URL", raising=False)
            provider = OpenAIProvider("key", **options)
            monkeypatch.setenv("OPENAI_BASE_URL", server.url)
            monkeypatch.setenv("no_proxy", "127.0.0.1")
            return server, provider

        yield make


@pytest.mark.parametrize("streams", [False, True])
@pytest.mark.parametrize(
    "refused", [NO_PERMISSION, refusal(400, "The requested model 'old' is not supported with the Responses API.")]
)
async def test_a_key_or_model_for_chat_completions_alone_still_works(openai_itself, caplog, refused, streams):
    server, provider = openai_itself()
    server.will(refused, Answer("one"), Answer("two"))
    async with aclosing(provider):
        for text in ("one", "two"):
            asked = [ChatMessage("user", "Hello")]
            reply = [each async for each in provider.stream(asked)][-1] if streams else await provider.complete(asked)
            assert reply.text == text
    assert [each.path.partition("/v1/")[2] for each in server.seen] == ["responses", *["chat/completions"] * 2]
    assert caplog.text.count('Chat Completions is used; set api = "chat"') == 1


@pytest.mark.parametrize(
    ("options", "refused"), [({"api": "responses"}, NO_PERMISSION), ({}, refusal(401, "Incorrect API key provided."))]
)
async def test_a_chosen_api_and_a_wrong_key_do_not_fall_back(openai_itself, options, refused):
    server, provider = openai_itself(**options)
    server.will(refused)
    async with aclosing(provider):
        with pytest.raises(Rejected):
            await provider.complete([ChatMessage("user", "Hello")])
    assert len(server.seen) == 1
