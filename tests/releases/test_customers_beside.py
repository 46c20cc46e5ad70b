"""The previous release knows a user's budget, and a request that a chat has shown. 0.5 gives its older answer."""

import json
import time

import pytest

from tests.releases.desk import DESK
from tests.releases.recorded import PREVIOUS_RELEASE, RELEASE_0_5
from tests.releases.samples import DAY
from tests.releases.side_by_side import SIDE_BY_SIDE, effects_in, output_of, stored

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("kind", ["sqlite", "postgres"])]

ASK = """
from jobs import *

budget = {"requests": 2, "per": 86_400}
handle = desk.options(user=sys.argv[1], budget=budget).submit("Hello")
print(app.tasks.wait(handle.id, 60).state.value)
"""
CHAT = """
from jobs import *
from converge.chat import chat_api
import httpx

async def request(method, path, **options):
    api = chat_api(app, desk, user=lambda request: "ann", may_approve=["cancel_order"])
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://localhost") as client:
        return await client.request(method, path, **options)

message = {"id": "m1", "role": "user", "parts": [{"type": "text", "text": "Cancel it."}]}
response = asyncio.run(request("POST", "/chat", json={"id": "t1", "messages": [message]}))
assert "tool-approval-request" in response.text, response.text
"""


@pytest.fixture(autouse=True)
def _desk(old, new):
    for side in (old, new):
        side.add_to_program(DESK)


def counted_needs(side):
    return [(need["kind"], need["count"]) for need in json.loads(output_of(side.converge("alerts", "--json")))]


@pytest.mark.parametrize(
    ("release", "needs"),
    [
        pytest.param(PREVIOUS_RELEASE, [], id=PREVIOUS_RELEASE),
        pytest.param(RELEASE_0_5, [("failed", 1)], id=RELEASE_0_5),
    ],
)
def test_both_releases_count_against_a_users_budget_and_only_0_5_does_not_decline(old, new, needs, tmp_path):
    if time.time() % DAY > DAY - 600:
        pytest.skip("the budget would start afresh during the test, at midnight UTC")

    def ask(user):
        return output_of(new.run("-c", ASK, user)).split()[-1]

    new.start_worker()
    assert ask("ann") == "completed"
    new.end_worker()

    old.start_worker()
    assert [ask(user) for user in ("ann", "ann", "bob")] == ["completed", "failed", "completed"]
    old.end_worker()
    assert counted_needs(new) == needs

    new.start_worker()
    assert [ask(user) for user in ("bob", "bob")] == ["completed", "failed"]
    new.end_worker()
    for side in (old, new):  # a declined task is no need
        assert counted_needs(side) == needs
    assert [side for _, side in effects_in(tmp_path / "desk.effects")] == ["new", "old", "old", "new"]
    output_of(old.converge("store", "check"))


@pytest.mark.parametrize(
    ("release", "needs"),
    [
        pytest.param(PREVIOUS_RELEASE, [], id=PREVIOUS_RELEASE),
        pytest.param(RELEASE_0_5, [("approval", 1)], id=RELEASE_0_5),
    ],
)
def test_an_older_release_can_approve_a_shown_request_and_only_0_5_alerts_the_staff(old, new, needs, address, tmp_path):
    old.start_worker()
    output_of(new.run("-c", CHAT))
    (request,) = stored(address, "approval:").values()
    assert request["is_for_user"]
    assert (counted_needs(old), counted_needs(new)) == (needs, [])
    output_of(old.converge("store", "check"))

    output_of(old.converge("approvals", "approve", request["id"]))

    output_of(new.run("-c", f"import jobs; jobs.desk.handle({request['task_id']!r}).result(60)"))
    assert effects_in(tmp_path / "desk.effects") == [("cancel for ann", "old"), ("answer", "old")]
