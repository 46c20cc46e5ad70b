"""A file that is past a limit is refused before it is parsed."""

import pytest
from click.testing import CliRunner

from converge.cli import _json_size, _rows
from converge.cli.main import cli

LISTS = "[" + "[]," * 40_000 + "[]]"


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        ("in.json", f'{{"a": {LISTS}}}', "in.json has more than the limit of 1,000 keys and values"),
        ("in.jsonl", f'{{"a": 1}}\n{{"a": {LISTS}}}\n', "line 2: this row has more than the limit of 1,000"),
        ("in.csv", f'a\n"{LISTS}"\n', "line 2: a cell has more than the limit of 1,000"),
        ("in.csv", "a,b\n" + '"x\ny",' * 50_000, "line 2: this row is longer than the limit of 200,000"),
        ("in.csv", "a," * 2_000, "line 1: the header has more than the limit of 1,000 columns"),
        ("in.json", f'{{"a": "\\"{LISTS}"}}', None),
    ],
    ids=["json", "a row", "a cell", "a row of many lines", "a header", "marks in a string"],
)
def test_each_format_has_its_limits(name, text, error, tmp_path, monkeypatch):
    monkeypatch.setattr(_json_size, "_MAX_DELIMITERS", 1_000)
    monkeypatch.setattr(_rows, "_MAX_COLUMNS", 1_000)
    monkeypatch.setattr(_rows, "_MAX_CHARACTERS", 200_000)
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).write_text(text)
    done = CliRunner().invoke(cli, ["submit", "add", f"@{name}", "--store", "sqlite:store.db"])
    assert bool(done.exit_code) == bool(error), done.output
    assert (error or "") in " ".join(done.output.split())
