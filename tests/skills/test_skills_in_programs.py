"""A program finds its skills from any folder, with each kind of agent, and its backtest reads the present ones."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw

pytestmark = pytest.mark.fork_frameworks

SKILL = "---\nname: refunds\ndescription: Use when: it broke\n---\nPay at most 50 euros."
ADAPTERS = [pytest.param(kind, marks=pytest.mark.slow) for kind in ("pydantic_ai", "openai_agents")]


class Model(LoopbackServer):
    """Asked for a sum, it reads the skill and its fees, and pays what they allow."""

    def __init__(self):
        super().__init__()
        self.requests = []

    def respond(self, seen):
        self.requests.append(seen.body)
        calls = self.next_calls(seen.body["messages"])
        reply = Completion("gpt-4o-mini", "" if calls else "Done", calls, "tool_calls" if calls else "stop", 10, 10)
        if seen.body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream")
        return Raw(json.dumps(reply.whole()).encode())

    @staticmethod
    def next_calls(messages):
        question = next(str(message["content"]) for message in messages if message["role"] == "user")
        results = [str(message["content"]) for message in messages if message["role"] == "tool"]
        wanted = re.search(r"Pay (\d+)", question)
        if wanted is None or len(results) > 2:
            return ()
        if len(results) < 2:
            return ((f"read{len(results)}", "skill_refunds", {"path": "fees.md" if results else ""}),)
        limit, fee = (int(re.search(r"(\d+) euros", result)[1]) for result in results)
        return (("pay", "refund", {"euros": min(int(wanted[1]), limit) - fee}),)


class Shop:
    """The program in `folder`. Its commands run in the folder above."""

    def __init__(self, folder, model, kind):
        self.folder = folder
        self.model = model
        self.variables = os.environ | {"KIND": kind, "MODEL_URL": f"{model.root}/v1"}
        self.skill = folder / "skills" / "refunds"
        self.skill.mkdir(parents=True)
        (self.skill / "SKILL.md").write_text(SKILL)
        (self.skill / "fees.md").write_text("Keep 1 euros.")
        shutil.copy(Path(__file__).with_name("skills_program.py"), folder / "shop.py")

    def run(self, *arguments):
        self.model.requests.clear()
        command = [sys.executable, *arguments]
        return subprocess.run(command, cwd=self.folder.parent, env=self.variables, capture_output=True, text=True)

    def ask(self, *questions):
        ended = self.run("shop/shop.py", *questions)
        assert ended.returncode == 0, ended.stderr

    def backtest(self):
        ended = self.run("-m", "converge.cli", "backtest", "shop/shop.py", "--json")
        assert ended.stdout, ended.stderr
        return {line["title"]: (line["verdict"], line["notes"]) for line in map(json.loads, ended.stdout.splitlines())}

    def paid(self):
        return (self.folder / "paid").read_text().split()


@pytest.fixture
def shop(tmp_path, kind):
    with Model() as model:
        yield Shop(tmp_path / "shop", model, kind)


@pytest.mark.parametrize("kind", ["llm_agent", *ADAPTERS])
def test_a_backtest_reads_an_edited_skill(shop):
    shop.ask("Pay 20", "Pay 80", "Hi")
    (shop.skill / "SKILL.md").write_text(SKILL.replace("50", "70"))
    verdicts = shop.backtest()

    verdict, (remark, finding, *_) = verdicts["Pay 80"]
    assert verdict == "calls"
    assert re.fullmatch(r"would read a changed skill_refunds\(.*\)", remark)
    assert finding == "would call refund(euros=69) in place of refund(euros=49)"
    assert verdicts["Pay 20"] == ("same", [remark])  # its model was asked again, and has done the same
    assert verdicts["Hi"] == ("same", [])
    assert shop.paid() == ["19", "49"]


@pytest.mark.soak_except("llm_agent")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["llm_agent", *ADAPTERS])
def test_unchanged_skills_cost_no_request_and_an_edited_file_is_read_even_after_a_revoke(shop):
    shop.ask("Pay 20")
    shop.run("-m", "converge.cli", "revoke", "ann", "--store", "sqlite:shop/shop.db").check_returncode()
    assert shop.backtest() == {"Pay 20": ("same", [])}
    assert shop.model.requests == []

    (shop.skill / "fees.md").write_text("Keep 2 euros.")
    verdict, notes = shop.backtest()["Pay 20"]
    assert verdict == "calls"
    assert notes[0] == "would read a changed skill_refunds(path='fees.md')"


@pytest.mark.soak_except("langgraph")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pydantic_ai", "openai_agents", "langgraph"])
def test_an_adapter_offers_the_granted_skills_and_lists_only_their_texts(shop):
    (shop.skill / "form.pdf").write_bytes(b"%PDF-1.4")
    (shop.folder / "skills/staff").mkdir()
    (shop.folder / "skills/staff/SKILL.md").write_text(SKILL.replace("refunds", "staff"))
    shop.ask("Pay 80")

    offered = {tool["function"]["name"]: tool["function"] for tool in shop.model.requests[0]["tools"]}
    assert offered.keys() == {"refund", "skill_refunds"}
    assert offered["skill_refunds"]["description"].startswith("Use when: it broke")
    assert "form.pdf" not in json.dumps(shop.model.requests)
    assert shop.paid() == ["49"]
