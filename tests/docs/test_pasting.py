"""Every command of a page does the same when it is pasted into bash and into zsh, the shell of macOS."""

import re

import pytest

from converge.cli._templates import render
from converge.plugins import KINDS
from tests.docs.reader import BLOCK, GENERATED, PAGES, ROOT

pytestmark = pytest.mark.quick

OTHER_PAGES = ("*/README.md", "benchmarks/*/README.md", "examples/*/README.md", "converge-*/src/**/*.md")
SHELL_LANGUAGES = ("console", "sh", "bash", "zsh", "shell")
PROGRAMS = "apt converge curl docker eval export git kill kubectl make npm npx pip pytest python python3 uv uvicorn uvx"
START_OF_COMMAND = rf"(?:\w+=\S* )*(?:\.venv/bin/\w+|{PROGRAMS.replace(' ', '|')}) "
PROMPT = re.compile(r"(?m)^\w*\$ ")
OPTIONAL_ARGUMENT = re.compile(r" \[[A-Z-][^]]*\]")  # of a synopsis, as in `converge backtest PROGRAM [ID]...`
QUOTED = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""")
ASSIGNMENT = re.compile(r"(?<!\S)[A-Z_]+=\S*")  # neither shell splits its value, or matches it with files

WRONG_OUTSIDE_QUOTES = {
    r"(?<!\S)#": "zsh has no comments at its prompt; say it in a sentence",
    r"\[[^\s[]|(?<!\$)\?|(://|=)\S*\*": "zsh takes it for a pattern of file names; quote the word",
    r"(?<!\S)(converge|docker|git|kubectl|pip|pytest)\s[^|;&]*(?<!\S)[^\s/=]*\*": (
        "zsh stops if no file matches the pattern; quote the word"
    ),
    r"(?<!\S)=\S": "zsh replaces =word with the path of a program; quote the word",
    r"\$\{?[A-Za-z_]": "only bash splits the value of a variable into words; put it in double quotes",
    r"\bread( -\w+)* -\w*[pa]\b|\b(shopt|setopt|mapfile)\b": "only one of the shells has this builtin or option",
    r"(?<!\S)(path|status)=": "zsh reserves this variable",
}
WRONG_OUTSIDE_SINGLE_QUOTES = {
    r"(?<!\$)![^\s=]": "! recalls an earlier command; use single quotes",
    r"\$\w+(:[A-Za-z]|\[)": "zsh reads a modifier or an index after the variable; write ${NAME}",
}
WRONG_ANYWHERE = {r"\becho [^|;&]*\\": "only zsh's echo reads backslashes; use printf"}


def commands_in(page):
    """Return the commands in the text of a page: those of shell blocks, indented blocks and inline code."""
    commands = []
    for block in BLOCK.finditer(page):
        if block["language"] in SHELL_LANGUAGES:
            lines = [line.strip() for line in block["text"].replace("\\\n", " ").splitlines()]
            if any(PROMPT.match(line) for line in lines):  # then the other lines are output, or comments
                lines = [PROMPT.sub("", line) for line in lines if PROMPT.match(line) or line.startswith("# ")]
            commands += lines
    prose = BLOCK.sub("", page)
    commands += re.findall(rf"(?m)^ {{4,}}(?:\$ )?({START_OF_COMMAND}.*)", prose)
    inline = [code for code in re.findall(r"`([^`\n]+)`", prose) if re.match(START_OF_COMMAND, code)]
    return commands + [OPTIONAL_ARGUMENT.sub("", code) for code in inline]


def faults_of(command):
    unquoted = ASSIGNMENT.sub("_", QUOTED.sub("…", command))
    expanded = QUOTED.sub(lambda quoted: quoted[0] if quoted[0].startswith('"') else " ", command)
    checks = [(unquoted, WRONG_OUTSIDE_QUOTES), (expanded, WRONG_OUTSIDE_SINGLE_QUOTES), (command, WRONG_ANYWHERE)]
    return [fault for text, rules in checks for pattern, fault in rules.items() if re.search(pattern, text)]


def faults_in(page):
    return [f"`{command}`: {fault}" for command in commands_in(page) for fault in faults_of(command)]


def test_every_command_can_be_pasted_into_bash_and_zsh():
    files = {*PAGES, *GENERATED, *(file for pattern in OTHER_PAGES for file in ROOT.glob(pattern))}
    pages = {str(file.relative_to(ROOT)): file.read_text("utf-8") for file in sorted(files)}
    pages |= {f"the README of a new {kind}": render(kind, "mine")["README.md"] for kind in KINDS}
    assert [f"{name}: {fault}" for name, page in pages.items() for fault in faults_in(page)] == []


@pytest.mark.parametrize(
    "page",
    [
        "```console\n$ make test  # the quick tier\n```",
        "```console\nhost$ pip install ./a \\\n    ./b # in a clone\n```",
        "```console\n# First:\n$ make test\n```",
        "```sh\n# First:\nmake test\n```",
        "Run:\n\n    make bench  # all of them\n",
        "Run `pip install ./a[b]`.",
        "Run `curl http://localhost/a?b=1`.",
        "Run `curl http://localhost/*`.",
        "Run `converge guests invite lab --does render*`.",
        "Run `converge tasks --where =a`.",
        "Run `converge run $OPTIONS`.",
        'Run `converge submit a --ask "Hello!"`.',
        'Run `docker push "$IMAGE:latest"`.',
        "```sh\nread -p 'Key: ' KEY\n```",
        "```sh\npath=a\n```",
        "```sh\necho 'a\\nb'\n```",
    ],
)
def test_a_command_that_the_shells_read_differently_is_caught(page):
    assert len(faults_in(page)) == 1


@pytest.mark.parametrize(
    "command",
    [
        "converge fence 'vat#1' --reason \"it's # 1?\" 'Hello!'",
        "pip install './a[b]' \"$CLONE/a[b]\" dist/*",
        'kill $! && wait; echo "exit code $?"',
        'export STORE=sqlite:$PWD/a.db IMAGE="${NAME}:latest"',
    ],
)
def test_a_command_that_both_shells_read_alike_passes(command):
    assert faults_of(command) == []
