"""Grants over HTTP, on the dashboard's server and on the port of a run; and what the pages show of them."""

import json
from contextlib import asynccontextmanager
from functools import partial
from urllib.parse import quote

import pytest

from converge.application._http.task_api import TaskApi
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import InvokeTool
from converge.dashboard._pages import Pages
from converge.extensions.storage.sqlite import SQLiteStore
from converge.observability._http.server import Address, HttpServer
from tests.cli.test_users import finish, refund, submit
from tests.core.application.http.test_task_api import call
from tests.dashboard.browser import CHROMIUM, chromium
from tests.dashboard.scene import KEY, serving
from tests.dashboard.test_api import client

HOSTILE = """<img src=x onerror="window.owned=1"> 'ann'"""
REFUSED = {
    "user=": "the user is empty",
    "user=ann&user=bob": "user is given twice",
    "user=m%FCller": "encode the id as UTF-8",
    "tenant=": "the tenant is empty",
    "tenant=a&tenant=b": "tenant is given twice",
    "may=[]&may=[]": "may is given twice",
    "may=null": "leave it out",
    "may=": "write a list or an object",
    "may=orders": "write a list or an object",
    "may=7": "a list of names or a dict",
    "expires=1900000000": "not a Unix time",
    "expires=-1": "above 0",
    "expires=nan": "above 0",
    "expires=null": "expires",
    "expires=1h": "expires",
    "grants=[]": "user, tenant, may, expires",
}


@pytest.fixture
def tasks(tmp_path):
    with SQLiteStore(tmp_path / "run.db", "process") as store:
        yield TaskManager(store)


@asynccontextmanager
async def run_port(store):
    api = TaskApi(store, KEY)
    routes = {"/openapi.json": api.openapi}
    async with HttpServer(routes, Address("127.0.0.1", 0), mounts={"/tasks/": api.handle}) as server:
        yield server.url


@asynccontextmanager
async def dashboard(store):
    with serving(store, allow_submit=True) as url:
        yield url.rstrip("/")


@pytest.fixture(params=[run_port, dashboard])
async def send(request, tasks):
    async with request.param(tasks.store) as url:
        yield partial(call, url, Authorization=f"Bearer {KEY}")


@pytest.mark.soak_except("run_port")
@pytest.mark.slow
async def test_a_request_gives_a_grant_and_its_key_serves_one_user(send, tasks):
    may = quote(json.dumps({"refund": {"euros": {"max": 0.3}}}))
    route = f"POST /tasks/desk?user=123&may={may}&expires=60"
    status, task = await send(route, '"Why?"', Idempotency_Key="k")
    [grant] = tasks.get_task(task["id"])._chain.chain
    assert (status, grant.user, grant.may) == (202, "123", {"refund": {"euros": {"max": 0.3}}})
    assert grant.until == grant.at + 60
    assert (await send(route, '"Why?"', Idempotency_Key="k"))[1]["id"] == task["id"]
    for other in ("?user=bob", ""):
        status, answer = await send(f"POST /tasks/desk{other}", '"Why?"', Idempotency_Key="k")
        assert (status, [*answer]) == (409, ["error"])

    _, task = await send("POST /tasks/desk?user=null", json.dumps({"constraints": {"grants": []}, "user": "ann"}))
    assert tasks.get_task(task["id"])._chain.user == "null"
    _, document = await send("GET /openapi.json")
    parameters = document["paths"]["/tasks/{task}"]["post"]["parameters"]
    assert {"user", "may", "expires"} <= {parameter["name"] for parameter in parameters}


@pytest.mark.slow
async def test_an_invalid_grant_is_a_refusal_and_nothing_is_stored(send, tasks):
    for query, remedy in REFUSED.items():
        status, answer = await send(f"POST /tasks/desk?{query}", "{}")
        assert status == 400, query
        assert remedy in answer["error"], query
    assert tasks.store.list("task:") + tasks.store.list("find:") == []


def fill(tasks):
    submit(tasks, HOSTILE, "first", may={"refund": {"euros": {"max": 50}}})
    chain = [*tasks.get_task("first").constraints["grants"], {"to": "clerk", "at": 1.0, "may": {}}]
    submit(tasks, None, "below", parent=["first", None], grants=chain)
    submit(tasks, "bob", "of-bob")
    refund(tasks, "first", 400)
    refund(tasks, "below", 1, HOSTILE)
    Approvals(tasks.store).ask("desk", InvokeTool("refund", {"euros": 5}), task_id="first")


@pytest.mark.slow
def test_the_api_lists_and_erases_by_user(tasks):
    fill(tasks)
    finish(tasks, "of-bob")
    with client(tasks.store) as api:
        assert {task["id"] for task in api(f"GET /tasks?user={quote(HOSTILE)}")[1]["tasks"]} == {"first", "below"}
        assert [approval["user"] for approval in api("GET /approvals")[1]] == [HOSTILE]
        assert (
            "Erase this user's" in api("POST /bulk/forget", {"selector": "--user bob", "preview": True})[1]["question"]
        )
        message = api("POST /bulk/forget", {"selector": "--user bob"})[1]["message"]
        assert message == "Deleted 1. The audit trail keeps the user's id."


@pytest.mark.slow
def test_the_pages_escape_users_and_refusals(tasks):
    fill(tasks)
    pages = Pages(tasks.store)
    for page, query in (("task", {"id": "first"}), ("task", {"id": "below"}), ("approvals", {}), ("now", {})):
        html = pages.render(page, query)
        assert "&lt;img" in html
        assert "<img" not in html
    assert "Constraints" not in pages.render("task", {"id": "first"})
    assert "Grants" not in pages.render("task", {"id": submit(tasks, None)})


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="chromium not found; on Debian: apt install chromium")
def test_a_person_reads_the_chain_and_the_refusals_and_finds_the_users_tasks(tasks):
    fill(tasks)
    with chromium() as browser, serving(tasks.store) as url:
        browser.open(f"{url}#key={KEY}")
        browser.see(f"for {HOSTILE}")
        browser.open(f"{url}#/task?id=first")
        browser.see(f"to job; for {HOSTILE}; may refund(euros: from 0 to 50)", "[data-key=grants]")
        browser.see(f"{HOSTILE} in the subtask below", "[data-key=refusals]")
        browser.evaluate("document.querySelector('[data-key=grants] a').click()")
        browser.see("All 2\n", ".filters")
        assert browser.evaluate("window.owned") is None
        assert browser.exceptions == []
