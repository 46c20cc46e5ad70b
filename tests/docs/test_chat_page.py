"""The program of docs/recipes/support-chat.md, with a scripted model in place of the vendor's."""

import asyncio
import logging
import runpy

import pytest

from converge.coordination.approvals import Approvals
from converge.extensions import llm
from tests.docs.reader import ROOT, blocks_of
from tests.llm.agent.chatting import calls

pytestmark = pytest.mark.quick


def reply(messages):
    if "greet customers" in messages[0].content:
        return calls("transfer_to_billing")
    return f"It is {messages[-1].content}." if messages[-1].role == "tool" else calls("refund", order="A7", amount=20)


async def test_the_refund_waits_for_a_person(tmp_path, monkeypatch, capsys, caplog):
    blocks = blocks_of(ROOT / "docs/recipes/support-chat.md")
    program, sample_log = (next(block for block in blocks if block.language == kind) for kind in ("python", "text"))
    (tmp_path / "chat.py").write_text(program.text)
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.INFO, "converge")
    monkeypatch.setattr(llm.AnthropicProvider, "from_options", lambda options: llm.ScriptedProvider(reply))
    names = runpy.run_path("chat.py")
    app = names["app"]
    async with app.workers(), asyncio.timeout(30):
        handle, approvals = names["triage"].options(session="ann").submit("Refund A7."), Approvals(app.tasks.store)
        while not approvals.waiting():  # noqa: ASYNC110  # nothing announces it
            await asyncio.sleep(0.02)
        (asked,) = approvals.waiting()
        assert "paying" not in capsys.readouterr().out
        approvals.approve(asked.id, by="carol")
        assert await handle == 'It is "paid".'
    app.tasks.store.close()
    assert "paying A7 20.0" in capsys.readouterr().out
    log_line = " ".join(sample_log.text.splitlines())
    assert log_line.replace("5f0c…", asked.task_id).replace("9f1c2f6e", asked.id[:8]) in caplog.messages
