"""Follows a page as a reader would: saves its files, runs its code, and types its commands into one shell.

docs/contributing/docs.md describes the conventions.
"""

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from docs.generate.markdown import MARK

ROOT = Path(__file__).parents[2]
# `make docs` writes a Markdown copy of each page into `_build`.
SITE = sorted(page for page in ROOT.glob("docs/**/*.md") if not page.is_relative_to(ROOT / "docs/_build"))
GENERATED = [page for page in SITE if page.read_text("utf-8").partition("\n\n")[2].startswith(MARK)]
MANUAL = sorted({*SITE} - {*GENERATED})
RECIPES = sorted(ROOT.glob("examples/recipes/*.md"))
PAGES = sorted([*MANUAL, *RECIPES, *ROOT.glob("*.md"), *ROOT.glob("spec/*.md"), *ROOT.glob("converge-*/README.md")])
BLOCK = re.compile(
    r"^(?: *<!-- highlight: (?P<highlights>[^\n]*) -->\n)?(?: *<!-- (?P<note>[^\n]*) -->\n)?"
    r"(?P<indent> *)```(?P<language>[^\n]*)\n(?P<text>.*?)^(?P=indent)```",
    re.MULTILINE | re.DOTALL,
)
WIDTH = 88
"""The columns that fit into a code block of the site."""
CONTINUATION = re.compile(r" \\\n +")
QUERIES = ("converge why", "converge agents", "curl ")
"""Commands that are repeated until they match, because a test types faster than workers work."""
NO_WORKER_YET = re.compile(r"\AWarning: no running agent .*\n")
PATIENCE_SEC = 60


@dataclass(frozen=True)
class Block:
    place: str
    note: str
    language: str
    text: str
    highlights: tuple[str, ...] = ()

    @property
    def unwrapped(self) -> str:
        """The text, with each command that continues after a backslash on one line."""
        return CONTINUATION.sub(" ", self.text)

    @property
    def is_code(self) -> bool:
        return self.language not in ("", "text", "mermaid") and not self.language.startswith("{")

    @property
    def is_excused(self) -> bool:
        return self.note.startswith(("not run: ", "tested by "))


def blocks_of(page: Path) -> list[Block]:
    text, found = page.read_text(), []
    for match in BLOCK.finditer(text):
        line = text.count("\n", 0, match.start("text"))
        place = f"{os.path.relpath(page, ROOT)}:{line}"
        highlights = tuple(re.findall(r"`([^`]+)`", match["highlights"] or ""))
        found.append(Block(place, match["note"] or "", match["language"], textwrap.dedent(match["text"]), highlights))
    return found


def programs_in(blocks: list[Block]) -> dict[str, str]:
    """The Python files of these blocks, by path. Blocks without a name are joined, as `Reader.follow` joins them."""
    programs, number = {}, 1
    for block in blocks:
        if block.language != "python":
            continue
        if named := re.match(r"# ([\w/]+\.py)\n", block.text):
            programs[named[1]] = block.text
        elif not block.is_excused:
            name = f"page_{number}.py"
            programs[name] = programs.get(name, "") + block.text
            if "__main__" in block.text:
                number += 1
    return programs


def free_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return str(server.getsockname()[1])


def environment(home: Path) -> dict[str, str]:
    return {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "HOME": str(home), "PYTHONUTF8": "1"}


def eventually(is_true: Callable[[], object]) -> bool:
    deadline = time.monotonic() + PATIENCE_SEC
    while not is_true():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


def pattern_of(shown: str) -> str:
    """An ellipsis stands for any text. A line break may stand for a space, if the next word would not have fitted."""
    pattern, previous = "", None
    for line in shown.split("\n"):
        if previous is not None:
            is_full = len(f"{previous} {line.partition(' ')[0]}") > WIDTH
            pattern += "[\n ]" if is_full else "\n"
        pattern += ".*".join(re.escape(part) for part in line.split("…"))
        previous = line
    return pattern


def matches(shown: str, printed: str) -> bool:
    """Whether the output is what the page shows, if it shows any."""
    pattern = pattern_of(shown.strip() or "…")
    return any(re.fullmatch(pattern, text.strip(), re.DOTALL) for text in (printed, NO_WORKER_YET.sub("", printed)))


class Reader:
    """Works in a new folder below `home`. `replacements` swap the addresses on a page for those of the test."""

    def __init__(self, home: Path, replacements: dict[str, str]) -> None:
        self._home, self._folder, self._replacements = home, home / "project", replacements
        self._folder.mkdir()
        self._numbers = count()
        self._program = ""
        self._shell = subprocess.Popen(
            ["bash", "-o", "pipefail"],
            stdin=subprocess.PIPE,
            text=True,
            cwd=self._folder,
            env=environment(home),
            start_new_session=True,
        )

    def follow(self, blocks: list[Block]) -> None:
        commands = "".join(block.text for block in blocks if block.language in ("console", "sh"))
        for block in blocks:
            text = block.unwrapped if block.language in ("console", "sh") else block.text
            for shown, real in self._replacements.items():
                text = text.replace(shown, real)
            if block.note.startswith("setup: "):
                self._enter(block.note.removeprefix("setup: "), "", block)
            if named := re.match(r"# (\w[\w/]*\.\w+)\n", text):
                (self._folder / named[1]).parent.mkdir(exist_ok=True)
                (self._folder / named[1]).write_text(text)
            if block.language == "toml":
                (self._folder / "page.toml").write_text(text)
            if block.is_excused:
                continue
            if block.language == "python" and not named:
                self._program += text
                (self._folder / "page.py").write_text(self._program)
                self._enter("python page.py", "", block)
                if "__main__" in text:  # a whole program, which the next block does not continue
                    self._program = ""
            elif block.language == "python" and named and named[1] not in commands:
                self._enter(f"python {named[1]}", "", block)
            elif block.language == "sh":
                for command in filter(None, text.splitlines()):
                    self._enter(command, "", block)
            elif block.language == "console":
                assert text.startswith("$ "), f"{block.place}: start with a command, or make it a text block"
                for command, shown in re.findall(r"(?m)^\$ (.*)\n((?:(?!\$ ).*\n)*)", text):
                    self._enter(command, shown, block)

    def _enter(self, command: str, shown: str, block: Block) -> None:
        command = command.strip()
        if command.startswith("pip install"):  # the tests have everything installed
            return
        if command.startswith(QUERIES):
            eventually(lambda: matches(shown, self._run(command)[1].read_text()))
        status, output = self._run(command)
        if command.endswith("&"):
            shown = f"{shown.strip() or '…: running '}…"
            eventually(lambda: matches(shown, output.read_text()))
        problem = f"{block.place}: `{command}` exited with {status} and printed:\n{output.read_text()}"
        assert matches(shown, output.read_text()), problem
        assert (status != 0) == ("Error: " in shown), problem

    def _run(self, command: str) -> tuple[int, Path]:
        output = self._home / f"{next(self._numbers)}.out"
        status = output.with_suffix(".status")
        line = f"{{ {command}\n}} </dev/null >{shlex.quote(str(output))} 2>&1; echo $? >{shlex.quote(str(status))}"
        print(line, file=self._shell.stdin, flush=True)
        assert eventually(lambda: status.exists() and status.read_text()), f"`{command}` timed out"
        return int(status.read_text()), output

    def close(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._shell.pid, signal.SIGKILL)
        self._shell.communicate()
