"""The cells of docs/recipes/notebook.md, run as a kernel runs them: in one namespace, inside a running event loop."""

import ast
import inspect

from tests.docs.reader import ROOT, blocks_of


async def run_cell(text, namespace):
    result = eval(compile(text, "<cell>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), namespace)
    if inspect.iscoroutine(result):
        await result


async def test_each_cell_prints_what_the_page_shows_also_when_it_runs_again(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    blocks = blocks_of(ROOT / "docs/recipes/notebook.md")
    namespace = {"__name__": "notebook"}
    for cell, shown in zip(blocks[::2], blocks[1::2], strict=True):
        for _ in range(2):
            await run_cell(cell.text, namespace)
            assert capsys.readouterr().out == shown.text
    rows = [task for task in namespace["app"].tasks.list_tasks() if task.idempotency_key]
    assert len(rows) == 2
