"""Only `command_text` puts a value into a command, because it quotes the value and ends the options."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parents[2]
VALUE = "\0"
PLACEHOLDER = re.compile(r"%(\(\w+\))?[srd]|\{\{.*?\}\}|\{\w*(![rs])?\}")
# A command ends at a backtick, at the end of its element, or with its line.
COMMAND_WITH_VALUE = re.compile(rf"(?:^|[`>\s])converge (?:[a-z][^`<\n]*)?{VALUE}")


def texts_in(source: str) -> Iterator[str]:
    """Yield the strings of a module, without its docstrings. An f-string has `VALUE` for each placeholder."""
    nodes = [*ast.walk(ast.parse(source))]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            yield "".join(part.value if isinstance(part, ast.Constant) else VALUE for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield node.value


def has_command_with_value(text: str) -> bool:
    return COMMAND_WITH_VALUE.search(PLACEHOLDER.sub(VALUE, text)) is not None


def test_no_string_or_template_has_a_placeholder_in_a_command():
    found = []
    for file in [*ROOT.glob("converge*/src/**/*.py"), *ROOT.glob("converge*/src/**/*.html")]:
        source = file.read_text(encoding="utf-8")
        if "converge " in source:
            texts = texts_in(source) if file.suffix == ".py" else source.splitlines()
            found += [(file.name, text) for text in texts if has_command_with_value(text)]
    assert found == [("main.py", f"converge {VALUE} (core {VALUE})")], "only the line of --version looks like one"


@pytest.mark.parametrize(
    "source",
    [
        'x = f"see `converge why {id}`"',
        'x = "run converge why %s"',
        'x = "`converge forget {}`"',
        'x = "<code>converge why {{ task.id }}</code>"',
    ],
)
def test_each_kind_of_placeholder_is_found(source):
    assert any(map(has_command_with_value, texts_in(source)))
