"""A worker is killed inside a tool of each kind of agent, and a worker of the other release finishes the turn."""

import json
import shutil
import signal

import pytest

from tests.releases import agent_kinds
from tests.releases.deployment import PATIENCE_SEC
from tests.releases.recorded import PREVIOUS_RELEASE, RELEASE_0_7
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_the_previous_release, effects_in, output_of

pytestmark = SIDE_BY_SIDE

# The total is 60, and the kill comes while 20 are being spent. If that call counted twice, 30 would be refused. If it
# did not count, 1 would be spent.
SPENDERS = '''
from agent_kinds import ADD_AGENT

AMOUNTS = (10, 900, 20, 30, 1)


def add_spender(kind):
    name = f"kill.{kind}"

    async def spend(euros: int) -> str:
        """Spend money."""
        do(name, f"spend {euros}: {current_call().once_key}")
        if euros == 20:
            await hang_until_the_handover(name)
        return "receipt"

    def decide(results):
        do(name, f"model {len(results)}")
        if len(results) < len(AMOUNTS):
            return "spend", {"euros": AMOUNTS[len(results)]}
        return " ".join("spent" if "receipt" in result else "refused" for result in results)

    return ADD_AGENT[kind](app, f"{kind}_spender", decide, [spend])


spenders = {kind: add_spender(kind) for kind in ADD_AGENT}


def submit_turns(key):
    options = {"key": key, "user": "ann", "session": "s", "may": {"spend": {"euros": {"total": 60}}}}
    return {kind: agent.options(**options).submit("Go ahead.") for kind, agent in spenders.items()}
'''
BEGIN = f"""
from jobs import *

deadline = time.monotonic() + {PATIENCE_SEC}
for kind in submit_turns("first"):
    effects = SHARED / f"kill.{{kind}}.effects"
    while not (effects.exists() and "hang" in effects.read_text()):
        assert time.monotonic() < deadline, kind
        time.sleep(0.05)
"""
ANSWER = f"""
from jobs import *

print(json.dumps({{kind: turn.result({PATIENCE_SEC}) for kind, turn in submit_turns(sys.argv[1]).items()}}))
"""
BEFORE_THE_KILL = ["model 0", "spend 10", "model 1", "model 2", "spend 20", "hang"]
AFTER_THE_KILL = ["spend 20", "hang", "model 3", "spend 30", "model 4", "model 5"]


def answers_to(side, turn):
    return json.loads(output_of(side.run("-c", ANSWER, turn)).splitlines()[-1])


@beside_the_previous_release
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
@pytest.mark.parametrize("first", ["old", "new"])
def test_only_the_interrupted_call_runs_again_with_its_key_and_counts_once(old, new, tmp_path, first):
    for side in (old, new):
        shutil.copy(agent_kinds.__file__, side.folder)
        side.add_to_program(SPENDERS)
    first, second = (old, new) if first == "old" else (new, old)
    first.start_worker()
    output_of(first.run("-c", BEGIN))
    first.end_worker(signal.SIGKILL)
    (tmp_path / "kill.handed-over").touch()
    second.start_worker()

    agents = agent_kinds.ADD_AGENT
    assert answers_to(second, "first") == dict.fromkeys(agents, "spent refused spent spent refused")
    expected = [(effect, first.name) for effect in BEFORE_THE_KILL]
    expected += [(effect, second.name) for effect in AFTER_THE_KILL]
    for agent in agents:
        effects = effects_in(tmp_path / f"kill.{agent}.effects")
        assert [(effect.partition(": ")[0], side) for effect, side in effects] == expected, agent
        keys = [effect.partition(": ")[2] for effect, _ in effects if effect.startswith("spend")]
        earlier, interrupted, repeated, later = keys
        assert repeated == interrupted, agent
        assert len({earlier, interrupted, later}) == 3, agent

    # The first release goes on with the session that the second has saved, and finds its total used up.
    second.end_worker()
    first.start_worker()
    assert answers_to(first, "next") == dict.fromkeys(agents, "refused refused refused refused refused")
    output_of(old.converge("store", "check"))


CLAIM = '''
import pydantic_ai
from pydantic_ai.models.function import FunctionModel

from converge.app import receive, tool
from converge.pydantic_ai import durable


@tool(approval=True)
async def pay_claim() -> str:
    """Pay a claim."""
    do("claim", "pay")
    return "paid"


def decide_claim(messages, _info):
    if len(messages) == 1:
        return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("pay_claim", {}, "1")])
    return pydantic_ai.ModelResponse([pydantic_ai.TextPart(str(messages[-1].parts[0].content))])


@app.workflow
async def settle_claim() -> str:
    run = await durable(pydantic_ai.Agent(FunctionModel(decide_claim), tools=[pay_claim])).run("Pay.")
    await receive("closed")
    return run.output
'''
BEGIN_CLAIM = f"""
from jobs import *
from converge.coordination.approvals import Approvals

settle_claim.options(key="1").submit()
deadline = time.monotonic() + {PATIENCE_SEC}
while not (Approvals(app.tasks.store).waiting() or (SHARED / "claim.effects").exists()):
    assert time.monotonic() < deadline
    time.sleep(0.05)
"""
END_CLAIM = f"""
from jobs import *
from converge.coordination.approvals import Approvals

approvals = Approvals(app.tasks.store)
for request in approvals.waiting():
    approvals.deny(request.id, by="ann")
claim = settle_claim.options(key="1").submit()
claim.send("closed", None)
print(claim.result({PATIENCE_SEC}))
"""


@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize(
    ("release", "first", "answer"),
    [
        (RELEASE_0_7, "old", "paid"),
        (RELEASE_0_7, "new", "ann denied"),
        (PREVIOUS_RELEASE, "old", "ann denied"),
        (PREVIOUS_RELEASE, "new", "ann denied"),
    ],
)
def test_a_marked_tool_under_durable_is_replayed_as_it_was_recorded(old, new, tmp_path, first, answer):
    """0.7 pays without asking, but obeys the request that a later release has made."""
    for side in (old, new):
        side.add_to_program(CLAIM)
    first, second = (old, new) if first == "old" else (new, old)
    first.start_worker()
    output_of(first.run("-c", BEGIN_CLAIM))
    first.end_worker()
    (tmp_path / "claim.effects").touch()
    second.start_worker()
    assert answer in output_of(second.run("-c", END_CLAIM))
    assert effects_in(tmp_path / "claim.effects") == ([("pay", "old")] if answer == "paid" else [])
