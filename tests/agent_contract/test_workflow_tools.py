"""A workflow in the `tools` of a framework's agent is a subtask, and the agent is parked while it waits."""

import asyncio
from uuid import uuid4

import httpx
import pytest
from local_postgres import LocalPostgres

from converge.app import TaskFailed
from converge.chat import chat_api
from converge.coordination.approvals import Approvals
from tests.agent_contract.claims import FRAMEWORKS, Office, World
from tests.agent_contract.desk import Desk
from tests.chat.pages import question
from tests.mcp.conftest import eventually

also_on_postgres = pytest.mark.parametrize("store", ["sqlite", "postgres"], indirect=True)


@pytest.fixture(scope="module")
def postgres():
    with LocalPostgres() as server:
        yield server


@pytest.fixture
def store(request, tmp_path):
    if getattr(request, "param", "sqlite") == "postgres":
        return f"{request.getfixturevalue('postgres').url}?schema=test_{uuid4().hex}"
    return f"sqlite:{tmp_path}/claims.db"


@pytest.fixture
def model():
    with Desk() as model:
        yield model


@pytest.fixture
def world():
    return World()


@pytest.fixture(params=FRAMEWORKS)
def deploy(request, store, world, model, tmp_path, monkeypatch):
    """Return a function that makes the app anew."""
    monkeypatch.chdir(tmp_path)
    offices = []

    def deploy(**options):
        offices.append(Office(store, world, model.url, request.param, **options))
        return offices[-1]

    yield deploy
    for office in offices:
        office.app.tasks.store.close()


def told(model):
    """Return the results of tools in the latest request."""
    return [str(message["content"]) for message in model.prompt if message["role"] == "tool"]


@also_on_postgres
async def test_a_parked_agent_finds_its_subtasks_after_a_restart(deploy, world, model):
    async with deploy().working() as office:
        handle = office.clerk.submit("review:1+look_up:2+review:3")
        reviews = [await world.review_of(1), await world.review_of(3)]
        await office.until_parked(handle.id, *reviews)
    async with deploy().working() as office:
        await office.review.handle(reviews[1]).send("verdict", "deny 3")
        await office.review.handle(reviews[0]).send("verdict", "grant 1")
        assert await office.clerk.handle(handle.id) == "Fine."
    assert told(model) == ["grant 1", "found-2", "deny 3"]
    assert len(world.reviews) == 2


async def test_equal_calls_are_two_subtasks_with_keys_of_their_own(deploy, world, model):
    async with deploy().working() as office:
        await office.clerk.submit("pay:1+pay:1 pay:1")
    assert told(model) == ["paid-1"] * 3
    assert len({key for _, key in world.payments}) == 3


@pytest.mark.quick_cases("pydantic-ai")
async def test_the_stream_shows_the_call_once(deploy, world):
    async with deploy().working() as office:
        handle = office.clerk.submit("review:1")
        review = await world.review_of(1)
        await office.until_parked(handle.id)
        await office.review.handle(review).send("verdict", "grant")
        items = [item async for _, item in handle.stream(results=True) if item["type"].startswith("tool_")]
    assert [item["type"] for item in items] == ["tool_call", "tool_result"]
    assert items[1]["result"] == "grant"


@also_on_postgres
async def test_the_model_is_told_of_a_failure_and_its_repeat_keeps_the_keys(deploy, world, model):
    world.failures_left = 2
    async with deploy().working() as office:
        await office.clerk.submit("pay:1 pay:1 pay:1 pay:1")
    assert ["pay has failed" in text and "the printer is down" in text for text in told(model)[:2]] == [True, True]
    assert told(model)[2:] == ["paid-1", "paid-1"]
    keys = [key for _, key in world.payments]
    assert keys[0] == keys[1] == keys[2] != keys[3]


async def test_a_repeat_does_not_use_a_key_that_was_compensated(deploy, world, model):
    world.failures_left = 1
    async with deploy().working() as office:
        await office.clerk.submit("book:1 book:1")
        await eventually(lambda: world.refunds == [1])
    assert told(model)[1] == "booked-1"
    assert len({key for _, key in world.payments}) == 2


@also_on_postgres
async def test_a_failed_agent_compensates_its_workflows(deploy, world):
    async with deploy().working() as office:
        with pytest.raises(TaskFailed):
            await office.clerk.submit("file:1 rejected")
        await eventually(lambda: world.withdrawn == [1])


@also_on_postgres
async def test_the_stop_of_a_chat_cancels_the_subtask(deploy, world):
    async with deploy().working() as office:
        web = chat_api(office.app, office.clerk, user=lambda request: "ann")
        async with httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://127.0.0.1") as client:
            answer = asyncio.create_task(client.post("/chat", json={"id": "a", "messages": [question("review:1")]}))
            review = await world.review_of(1)
            await office.until_parked(review)
            assert (await client.delete("/chat/a/stream")).is_success
            await answer
        await eventually(lambda: office.state_of(review) == "cancelled")


@also_on_postgres
async def test_a_task_finishes_after_a_deploy_has_removed_its_tools(deploy, world, model):
    async with deploy().working() as office:
        handle = office.clerk.submit("pay:1 review:2 look_up:3")
        await office.until_parked(await world.review_of(2), handle.id)
    async with deploy(without=("pay", "review")).working() as office:
        await office.review.handle(await world.review_of(2)).send("verdict", "grant")
        assert await office.clerk.handle(handle.id) == "Fine."
    paid, reviewed, found = told(model)
    assert (paid, found) == ("paid-1", "found-3")
    assert "changed or removed" in reviewed
    assert (len(world.payments), len(world.reviews)) == (1, 1)


@pytest.mark.parametrize("is_approved", [True, False])
async def test_a_person_is_asked_once_and_before_the_subtask(deploy, world, model, is_approved):
    async with deploy().working() as office:
        approvals = Approvals(office.app.tasks.store)
        handle = office.clerk.submit("write_off:1")
        await eventually(approvals.waiting)
        assert world.reviews == []
        answer = approvals.approve if is_approved else approvals.deny
        answer(approvals.waiting()[0].id, by="staff")
        if is_approved:
            await office.write_off.handle(await world.review_of(1)).send("verdict", "gone")
        await handle
    assert (told(model) == ["gone"]) is is_approved
    assert len(world.reviews) == is_approved


async def test_a_call_counts_once_towards_the_totals_of_a_grant(deploy, world, model):
    async with deploy().working() as office:
        may = {"pay": {"order": {"total": 10}}}
        await office.clerk.options(user="ann", may=may).submit("pay:6 pay:4 pay:1 review:1")
    assert told(model)[:2] == ["paid-6", "paid-4"]
    assert [order for order, _ in world.payments] == [6, 4]
    assert world.reviews == []


async def test_a_revoked_grant_does_not_hide_the_result(deploy, world, model):
    async with deploy().working() as office:
        handle = office.clerk.options(user="ann", may=["review"]).submit("review:1")
        review = await world.review_of(1)
        await office.until_parked(handle.id, review)
        office.app.tasks.revoke_grants("ann")
        await office.review.handle(review).send("verdict", "grant")
        await handle
    assert told(model) == ["grant"]
