"""`converge init`: a project to start from."""

from __future__ import annotations

from pathlib import Path

import click

from converge.cli._output import shell_quoted

__all__ = ["init"]

_CONFIG = """\
[store]
use = "sqlite"
path = "converge.db"

[transport]
use = "store"  # messages reach agents in any process

# One entry for each function that `converge run` starts a worker for.
[[agents]]
function = "jobs:add"

[[agents]]
function = "jobs:count"

[[agents]]
function = "jobs:watch"
"""

_JOBS = '''\
"""The tasks of this project. To add one, write a function here and list it in converge.toml."""

import asyncio
from pathlib import Path

from converge.app import App

app = App()


@app.task
async def add(a: int, b: int) -> int:
    return a + b


@app.task(retries=1, timeout=60)
def count(path: str) -> int:
    """Count the words in a file. A plain function runs in a process of its own, so it may block."""
    return len(Path(path).read_text("utf-8").split())


@app.task
async def watch(path: str) -> None:
    """Wait until a file exists."""
    while not Path(path).exists():
        await asyncio.sleep(0.2)
'''

_TEST = '''\
"""Run with `pytest`."""

from jobs import add, app


def test_a_worker_adds(monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "memory")  # leaves converge.db alone
    assert app.run(add.submit(2, 3)) == 5
'''

_FILES = {"converge.toml": _CONFIG, "jobs.py": _JOBS, "test_jobs.py": _TEST}
_IGNORED = (".converge/", "converge.db*", "__pycache__/")  # the first has private keys


@click.command()
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), default=".")
def init(folder: Path) -> None:
    """Create a small project, with a test, in FOLDER (default: this one). No file is overwritten."""
    for name in _FILES:
        if (folder / name).exists():
            raise click.ClickException(f"{folder / name} already exists; name a new folder: converge init FOLDER")
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in _FILES.items():
        (folder / name).write_text(text, "utf-8")
    with (folder / ".gitignore").open("a+", encoding="utf-8", errors="replace") as file:
        file.seek(0)
        present = file.read().splitlines()
        file.write("\n" if present else "")
        file.writelines(f"{line}\n" for line in _IGNORED if line not in present)
    enter = "" if folder == Path() else f"cd {shell_quoted(str(folder))} && "
    click.echo(f"Created {', '.join(_FILES)}. Start the workers:\n  {enter}converge run")
    inputs = shell_quoted('{"a": 2, "b": 3}')
    click.echo(f"Then, in another terminal in that folder:\n  converge submit add {inputs} --wait")
