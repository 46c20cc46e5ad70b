"""The routes of the web guides can be tested under `converge_sandbox`, with their framework's usual client."""

import asyncio
import threading
import time
from contextlib import asynccontextmanager

import anyio.from_thread
import anyio.to_thread
import httpx
import pytest
from fastapi import Depends, FastAPI
from fastapi.responses import StreamingResponse
from fastapi.testclient import TestClient
from flask import Flask

from converge.app import App, emit, sleep

app = App("sqlite:/nowhere/real.db")
orders = app.topic("orders", int)
invoices = []
api = FastAPI()
site = Flask(__name__)


@app.task
def export(pages: int) -> str:
    emit(pages)
    return f"export-{pages}.csv"


@app.workflow
async def slow(days: int) -> str:
    await sleep("long", days * 86_400)
    return "late"


@app.task
def announce(number: int | str) -> None:
    asyncio.run(orders.publish(number))


@orders.subscribe(each="deployment")
async def invoice(number: int) -> None:
    invoices.append(number)


@api.post("/exports")
async def begin():
    return (await export.submit(2).stored()).id


@api.get("/exports/{task_id}")
def status(task_id: str):
    return app.tasks.get_task(task_id).state.value


@api.get("/exports/{task_id}/progress")
def progress(task_id: str):
    return StreamingResponse(str(item) async for _, item in export.handle(task_id).stream())


@api.post("/preview")
async def preview():
    async with asyncio.timeout(60):
        return await export.submit(1)


@api.post("/slow")
def wait_in_a_thread():
    return slow.submit(30).result()


def look_up_user():
    time.sleep(0.05)  # a real sleep, as of a query
    return "ann"


@api.get("/user")
async def who(user=Depends(look_up_user)):  # noqa: B008
    return user


@api.get("/user-in-a-thread")
def who_in_a_thread():
    anyio.from_thread.run(asyncio.sleep, 0.01)
    return look_up_user()


@api.post("/export-in-a-thread")
def export_in_a_thread():
    return export.submit(3).result()


@site.post("/export")
def export_now():
    return export.submit(3).result(timeout=10)


@site.post("/slow")
def wait_too_long():
    try:
        return slow.submit(1).result(timeout=10)
    except TimeoutError:
        return "timed out"


@site.post("/orders")
def place():
    asyncio.run(orders.publish(7))
    return "placed"


@pytest.mark.quick
def test_a_route_stores_a_task_which_runs_when_somebody_waits_for_it(converge_sandbox):
    client = TestClient(api)
    task_id = client.post("/exports").json()
    assert client.get(f"/exports/{task_id}").json() == "pending"
    assert client.get(f"/exports/{task_id}/progress").text == "2"
    assert client.get(f"/exports/{task_id}").json() == "completed"


@pytest.mark.parametrize(("path", "result"), [("/preview", "export-1.csv"), ("/slow", "late")])
def test_a_route_of_fastapi_waits_for_its_task_in_virtual_time(converge_sandbox, path, result):
    assert TestClient(api).post(path).json() == result


@pytest.mark.parametrize(("path", "text"), [("/export", "export-3.csv"), ("/slow", "timed out")])
def test_a_view_of_flask_waits_for_its_task_in_virtual_time(converge_sandbox, path, text):
    assert site.test_client().post(path).text == text


@pytest.mark.quick
def test_a_view_publishes(converge_sandbox):
    invoices.clear()
    assert site.test_client().post("/orders").text == "placed"
    app.run(asyncio.sleep(5))
    assert invoices == [7]


def test_a_plain_task_publishes(converge_sandbox):
    async def order(number):
        await announce.submit(number)
        await asyncio.sleep(5)

    invoices.clear()
    app.run(order(8))
    assert invoices == [8]
    with pytest.raises(TypeError, match="cannot carry this event"):
        app.run(order("eight"))


def test_an_app_that_a_lifespan_opens_does_not_get_its_real_transport(converge_sandbox):
    elsewhere = App(transport="no-such-transport")

    @asynccontextmanager
    async def lifespan(_web):
        async with elsewhere:
            yield

    with TestClient(FastAPI(lifespan=lifespan)) as client:
        assert client.get("/docs").status_code == 200


@pytest.mark.parametrize(
    ("method", "path", "answer"),
    [("GET", "/user", "ann"), ("GET", "/user-in-a-thread", "ann"), ("POST", "/export-in-a-thread", "export-3.csv")],
)
async def test_the_clock_does_not_jump_while_a_plain_route_or_dependency_works(converge_sandbox, method, path, answer):
    client = httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://test")
    async with app, client:
        began_at = time.time()
        assert (await client.request(method, path)).json() == answer
        assert time.time() - began_at < 3


async def test_a_thread_that_waits_for_ever_does_not_hold_the_clock_for_ever(converge_sandbox):
    released = threading.Event()
    waiting = asyncio.create_task(anyio.to_thread.run_sync(released.wait, abandon_on_cancel=True))
    try:
        async with app:
            assert await slow.submit(30) == "late"
        assert not waiting.done()
    finally:
        released.set()
