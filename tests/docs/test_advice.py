"""No message or page advises `durable=True`, which can repeat a payment after a deploy."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
OLD_FORM = re.compile(r"durable ?= ?True")


def test_a_message_names_the_old_form_only_to_advise_a_workflow():
    for path in ROOT.glob("converge-*/src/**/*.py"):
        source = path.read_text(encoding="utf-8")
        nodes = [*ast.walk(ast.parse(source))] if OLD_FORM.search(source) else []
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Constant) and node not in docstrings and OLD_FORM.search(str(node.value)):
                assert "@app.workflow" in node.value, f"{path}:{node.lineno}"


def advises_old_form(code):
    is_adapter = "converge_traits = AgentTraits(" in code  # its steps have keys, so no edit of its code repeats one
    return OLD_FORM.search(code) and not is_adapter


def test_no_example_has_the_old_form():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("converge-*/src/**/*.md")]
    for page in pages:
        for block in re.findall(r"^```.*?^```", page.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE):
            assert not advises_old_form(block), page
    for program in ROOT.glob("examples/**/*.py"):
        assert not advises_old_form(program.read_text(encoding="utf-8")), program
