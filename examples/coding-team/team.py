"""Sets up a team of coding agents, gives it tasks, and merges its work. See README.md."""

import fcntl
import json
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

import click

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.core.text import read_text
from converge.extensions.storage.sqlite import SQLiteStore

CONFIG = """\
[store]
use = "sqlite"
path = "team.db"

[[pools]]
id = "team"
"""
STEPS = [
    "Start from the latest main: git fetch && git switch --detach origin/main",
    "Make the change, add tests for it, and commit.",
    "Run ../merge with `fence` in front of it. If it fails, fix what it says, commit, and run it again.",
    "Report only when it has printed 'merged'.",
]
_folder = click.argument("folder", type=click.Path(path_type=Path, resolve_path=True))


@click.group()
def team() -> None:
    """A team of coding agents on one repository."""


@team.command()
@_folder
@click.argument("clients", nargs=-1, required=True, type=click.Choice(["claude", "codex", "gemini", "opencode"]))
@click.option("--repo", help="The repository to copy.  [default: a small shop]")
@click.option("--test", default="python3 -m unittest", show_default=True, help="What has to pass before a merge.")
def init(folder: Path, clients: tuple[str, ...], repo: str | None, test: str) -> None:
    """Create FOLDER with a shared repository, and a clone for each of CLIENTS."""
    if folder.exists():
        raise click.ClickException(f"{folder} exists; choose a new folder")
    with tempfile.TemporaryDirectory() as source:
        if repo is None:
            shutil.copytree(Path(__file__).with_name("shop"), source, dirs_exist_ok=True)
            git(source, "init")
            git(source, "add", ".")
            git(source, "commit", "-m", "Open the shop")
        git(".", "clone", "--bare", "--single-branch", repo or source, folder / "origin.git")
    git(folder / "origin.git", "branch", "-M", "main")
    (folder / "converge.toml").write_text(CONFIG)
    command = shlex.join([sys.executable, str(Path(__file__).resolve()), "merge", str(folder), test])
    (folder / "merge").write_text(f"#!/bin/sh\nexec {command}\n")
    (folder / "merge").chmod(0o755)
    for number, client in enumerate(clients, 1):
        clone = folder / f"agent-{number}"
        git(folder, "clone", "-c", f"user.name={client}", "-c", f"user.email={client}@localhost", "origin.git", clone)
        install = ["work", "install", client, "--write", "--store", "../converge.toml"]
        run(clone, sys.executable, "-m", "converge.cli", *install)
        (clone / ".git/info/exclude").write_text(git(clone, "ls-files", "--others"))  # the settings
        print(f"cd {shlex.quote(str(clone))} && {client}")


@team.command()
@_folder
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
def add(folder: Path, file: Path) -> None:
    """Submit the tasks of a TOML file, or issues exported as JSON. Those that exist are left as they are."""
    if not (folder / "converge.toml").exists():
        raise click.ClickException(f"no team found in {folder}; create one with init")
    try:
        text = read_text(file)
        entries = map(entry_of, json.loads(text)) if file.suffix == ".json" else tomllib.loads(text)["tasks"]
        tasks = [task_of(**entry) for entry in entries]
        with SQLiteStore(folder / "team.db") as store:
            manager = TaskManager(store)
            known = {task.id for task in manager.get_tasks(task.id for task in tasks)}
            added = manager.submit_many(task for task in tasks if task.id not in known)
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError) as error:
        raise click.ClickException(f"{file}: {error!r}; tasks.toml and issues.json show the formats") from error
    print(f"added {len(added)} of {len(tasks)} tasks")


def entry_of(issue: dict[str, Any]) -> dict[str, Any]:
    """Return an issue as an entry of tasks.toml. A line such as `Paths: billing/, README.md` gives its paths."""
    body = issue.get("body") or ""
    paths = ",".join(re.findall(r"^paths:(.*)", body, re.IGNORECASE | re.MULTILINE))
    return {
        "name": f"issue-{issue['number']}",
        "objective": f"{issue['title']}\n\n{body}".strip(),
        "paths": re.findall(r"[^\s,`]+", paths),
    }


def task_of(name: str, objective: str, paths: list[str] | str | None = None, after: list[str] | None = None) -> Task:
    if isinstance(paths, str):
        paths = [paths]
    return Task(
        name,
        objective,
        inputs={"steps": [*STEPS], **({"paths": [*paths]} if paths else {})},
        constraints={"claim_ttl_sec": 60, "max_retries": 2, "max_attempts": 10},
        pool_id="team",
        depends_on=after or [],
    )


@team.command()
@_folder
@click.argument("test")
def merge(folder: Path, test: str) -> None:
    """Wait for your turn, merge the commits of this clone into main, and publish that if TEST passes on it."""
    commit = git(".", "rev-parse", "HEAD")
    if changed := git(".", "status", "--short"):
        raise click.ClickException(f"not merged; commit or remove these first:\n{changed}")
    with (folder / "merge.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the queue; a process that dies leaves it
        trial = folder / "trial"
        shutil.rmtree(trial, ignore_errors=True)
        git(folder, "clone", "origin.git", trial)
        try:
            git(trial, "pull", "--no-rebase", "--no-edit", Path.cwd(), commit)
            run(trial, "sh", "-c", test)
        except click.ClickException as error:
            hint = "to see this in your clone, run: git fetch && git merge origin/main"
            raise click.ClickException(f"not merged: {error.message}\n{hint}") from None
        git(trial, "push", "origin", "main")
        print("merged", git(trial, "rev-parse", "--short", "HEAD"))


def git(folder: Path | str, *arguments: Path | str) -> str:
    return run(folder, "git", "-c", "user.name=team", "-c", "user.email=team@localhost", *arguments)


def run(folder: Path | str, *command: Path | str) -> str:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, errors="replace")
    if done.returncode:
        raise click.ClickException(f"{shlex.join(map(str, command))} failed:\n{(done.stdout + done.stderr)[-4000:]}")
    return done.stdout.rstrip()


if __name__ == "__main__":
    team()
