"""Each release sweeps a store that the other has filled. Both delete the same, and the sleeping workflows go on."""

from collections import Counter

import pytest

from converge.application import named_store
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_0_7_and_the_previous_release, stored

pytestmark = [*SIDE_BY_SIDE, beside_0_7_and_the_previous_release]

USERS = 120  # more than a page
SHOP = f"""
import asyncio, base64, os, sys, time
from pathlib import Path

import httpx

from converge.app import App, receive
from converge.chat import chat_api
from converge.coordination.retention import Sweeper
from converge.extensions.llm import LLMAgent, ScriptedProvider

app = App()
desk = app.add("desk", LLMAgent, ScriptedProvider(lambda messages: "Thanks."))
users = range({USERS})


@app.task
async def welcome(user: int) -> int:
    with Path(os.environ["SHARED_FOLDER"], "welcomed").open("a") as file:
        print(user, file=file)
    return user


@app.workflow
async def trial(user: int) -> int:
    mail = welcome.submit(user)
    await mail
    await receive("paid")
    return await mail


@app.workflow(retries=0)
async def export(user: int) -> None:
    await welcome.submit(-user - 1)
    raise KeyError("address")


async def fill():
    async with app.workers():
        for user in users:
            trial.options(key=str(user)).submit(user)
        failed = export.submit_many(range(10))
        await asyncio.gather(*failed, return_exceptions=True)
        retries = [export.handle(await asyncio.to_thread(app.tasks.requeue, handle.id)) for handle in failed[:5]]
        await asyncio.gather(*retries, return_exceptions=True)

        web = httpx.ASGITransport(chat_api(app, desk, user=lambda request: "ann"))
        async with httpx.AsyncClient(transport=web, base_url="http://shop", timeout=None) as client:
            data = base64.b64encode(b"%PDF-1.4" + os.urandom(50_000)).decode()
            file = {{"type": "file", "filename": "invoice.pdf", "url": "data:application/pdf;base64," + data}}
            message = {{"id": "m", "role": "user", "parts": [{{"type": "text", "text": "My invoice."}}, file]}}
            assert "Thanks." in (await client.post("/chat", json={{"id": "t", "message": message}})).text
        while len(await asyncio.to_thread(sleeping)) < len(users):
            await asyncio.sleep(0.2)


def sleeping():
    store = app.tasks.store
    return [key for key in store.list("task:") if "paid" in str(store.get(key).get("waits_for"))]


class Later:
    def __init__(self, days):
        self.time = lambda: time.time() + days * 86400
        self.monotonic = lambda: time.monotonic() + days * 86400


def sweep(days):
    for _ in range(3):  # some records go only once others are gone
        app.tasks.store.delete("retention:turn")
        sweeper = Sweeper(app.tasks.store, clock=Later(days))
        while sweeper.step():
            pass
    app.tasks.store.delete("retention:turn")


async def finish():
    async with app.workers():
        handles = [trial.options(key=str(user)).submit(user) for user in users]
        for handle in handles:
            await handle.send("paid")
        assert await asyncio.gather(*handles) == [*users]


if sys.argv[1] == "sweep":
    sweep(int(sys.argv[2]))
else:
    asyncio.run(globals()[sys.argv[1]]())
"""


def run(side, *arguments):
    (side.folder / "shop.py").write_text(SHOP, "utf-8")
    done = side.run("shop.py", *map(str, arguments))
    assert done.returncode == 0, f"under the {side.name} release:\n{done.stdout}"


def restore(address, records):
    """Make the store have these records again, in the order of their writes."""
    with named_store(address).open(create=False) as store:
        store.delete_many(store.list())
        store.put_many({record.key: record.value for record in records})


def keys_after_sweeps(side, address):
    keys = {}
    for days in (8, 31):
        run(side, "sweep", days)
        keys[days] = sorted(stored(address, ""))
    return keys


@pytest.mark.parametrize(("sweeper", "kind"), [("new", "sqlite"), ("old", "sqlite"), ("new", "postgres")])
def test_a_release_sweeps_what_the_other_has_stored(old, new, address, sweeper, tmp_path):
    sweeping, other = (new, old) if sweeper == "new" else (old, new)
    run(other, "fill")
    with named_store(address).open(create=False, read_only=True) as store:
        _, filled = store.changes(0)
    expected = keys_after_sweeps(other, address)
    restore(address, filled)

    keys = keys_after_sweeps(sweeping, address)

    assert keys == expected
    kinds = {days: Counter(key.partition(":")[0] for key in keys[days]) for days in keys}
    assert kinds[8]["task"] > kinds[31]["task"] == 2 * USERS
    assert kinds[8]["agent-session"] > kinds[31]["agent-session"] == 0
    for side in (old, new):
        checked = side.converge("store", "check")
        assert checked.returncode == 0, checked.stdout
    run(other, "finish")
    assert max(Counter((tmp_path / "welcomed").read_text().split()).values()) == 1
