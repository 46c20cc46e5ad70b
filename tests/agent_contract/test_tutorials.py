"""The agents of the frameworks' first examples get an approval, a total, a kill, a second turn and a backtest."""

import json
import os
import runpy
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from converge.coordination.approvals import Approvals
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from tests.dashboard.browser import wait_until

pytestmark = pytest.mark.fork_frameworks

PROGRAM = str(Path(__file__).with_name("tutorials_program.py"))
CONVERGE = [sys.executable, "-m", "converge.cli"]
MAY = {"maths": {}, "choose": {}, "pay": {"euros": {"total": 60}}}


class Model(LoopbackServer):
    """Hands over if it can, makes the calls that the request lists, and answers with its last line of instructions."""

    def __init__(self):
        super().__init__()
        self.request_count = 0

    def respond(self, seen):
        self.request_count += 1
        messages = seen.body["messages"]
        offered = {tool["function"]["name"] for tool in seen.body["tools"]}
        start = max(place for place, message in enumerate(messages) if message["role"] == "user")
        calls = json.loads(messages[start]["content"].splitlines()[0])
        results = [message["content"] for message in messages[start:] if message["role"] == "tool"]
        done_count = sum('"assistant"' not in result for result in results)  # which is the result of a handoff
        text = [message["content"] for message in messages if message["role"] == "system"][-1].splitlines()[-1]

        if "transfer_to_maths" in offered:
            calls = [("transfer_to_maths", {})]
        elif done_count < len(calls):
            calls = [calls[done_count]]
        else:
            calls = [("final_result", {"text": text, "risk": 1})] if "final_result" in offered else []
        made = tuple((f"call_{len(messages)}", *call) for call in calls)
        reply = Completion("gpt-4o-mini", "" if made else text, made, "tool_calls" if made else "stop", 10, 5)
        return Raw(b"".join(events(reply.chunks())), "text/event-stream", headers={"Connection": "close"})


@contextmanager
def worker(folder, **variables):
    with subprocess.Popen([*CONVERGE, "run", PROGRAM], cwd=folder, env=os.environ | variables) as process:
        try:
            yield process
        finally:
            process.terminate()


def converge(folder, *arguments):
    store = {"CONVERGE_STORE": f"sqlite:{folder}/tutorials.db"}
    done = subprocess.run([*CONVERGE, *arguments], cwd=folder, env=os.environ | store, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def model(tmp_path, monkeypatch):
    with Model() as model:
        monkeypatch.setenv("MODEL_URL", f"{model.root}/v1")
        monkeypatch.setenv("FOLDER", str(tmp_path))
        yield model


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_kept_fields_hold_through_an_approval_a_kill_and_a_backtest_until_their_user_is_forgotten(model, tmp_path):
    program = runpy.run_path(PROGRAM)
    store = program["app"].tasks.store
    chats = [program[name].options(user="ann", session=name, may=MAY) for name in ("bank", "school")]
    approvals = Approvals(store)
    log = tmp_path / "payments"
    log.touch()

    def submit_and_approve(*calls):
        handles = [chat.submit(json.dumps(calls), customer="ann") for chat in chats]
        wait_until(lambda: len(approvals.waiting()) == len(chats))
        for request in approvals.waiting():
            approvals.approve(request.id, by="staff")
        return handles

    def payments():
        return [json.loads(line) for line in log.read_text().splitlines()]

    def stored():
        return str([store.get(key) for key in store.list("")])

    with worker(tmp_path, HANGS="1") as killed:
        first = submit_and_approve(("choose", {}), ("pay", {"euros": 20}))
        wait_until(lambda: len(payments()) == len(chats))
        killed.kill()
        assert killed.wait() == -signal.SIGKILL
    with worker(tmp_path):
        answers = [handle.result(90) for handle in first]
        second = submit_and_approve(("pay", {"euros": 40}))
        answers += [handle.result(90) for handle in second]
        # The total is used up, so nobody is asked.
        refused = [chat.submit(json.dumps([("pay", {"euros": 1})]), customer="ann").result(90) for chat in chats]

    once, twice = "nest egg has paid [20]", "nest egg has paid [20, 40]"
    assert answers == [{"text": once, "risk": 1}, once, {"text": twice, "risk": 1}, twice]
    assert refused == answers[2:]
    for name in ("bank", "school"):
        interrupted, repeated, later = [payment[1:] for payment in payments() if payment[0] == name]
        assert interrupted == repeated
        assert [repeated[:2], later[:2]] == [["nest egg", 20], ["nest egg", 40]]

    # The instructions quote the kept fields, so a turn that began with other values would send a request.
    before = (model.request_count, payments(), stored())
    turn_ids = [handle.id for handle in first + second]
    assert "4 tasks: 4 the same." in converge(tmp_path, "backtest", PROGRAM, *turn_ids)
    assert (model.request_count, payments(), stored()) == before

    assert "nest egg" in stored()
    converge(tmp_path, "forget", "--user", "ann", "--yes")
    assert "nest egg" not in stored()
