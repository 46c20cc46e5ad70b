"""Each option of a task has the same effect from Python, the command and HTTP. A way that lacks one refuses it."""

import asyncio
import importlib
import json
import os
import time
from urllib.parse import urlencode

import pytest

from converge.app._options import CallOptions
from converge.application._http.task_api import TaskApi
from converge.coordination._task_options import STORED_OPTIONS, TaskOptions
from converge.inspection import Selector, StoreView
from converge.observability._http.server import Address, HttpServer
from tests.cli import option_jobs as jobs
from tests.core.application.http.test_task_api import TOKEN, call
from tests.core.runtime.conftest import until

OPTIONS = [*(TaskOptions.__annotations__ | CallOptions.__annotations__)]
PYTHON_ONLY = {"deadline", "detached", "if_busy"}
LACKING = {"python": set(), "command": PYTHON_ONLY, "http": {"delay", *PYTHON_ONLY}}


class Refused(Exception):
    pass


class Way:
    """One way to submit. It gives its own name as the argument `tag`."""

    def __init__(self, name, converge, url):
        self.name = name
        self._converge = converge
        self._url = url

    async def submit(self, function, **options):
        """Return the id of the task."""
        if self.name == "python":
            handle = await function.options(**options).submit(self.name).stored()
            return handle.id
        inputs = json.dumps({"tag": self.name})
        texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in options.items()}
        if self.name == "command":
            flags = [f"--{name}={text}" for name, text in texts.items()]
            done = self._converge("submit", function.name, inputs, *flags)
            if done.code:
                raise Refused(done.err)
            return done.out.strip()
        headers = {"Idempotency_Key": texts.pop("key")} if "key" in texts else {}
        status, body = await call(self._url, f"POST /tasks/{function.name}?{urlencode(texts)}", inputs, **headers)
        if status >= 400:
            raise Refused(body["error"])
        return body["id"]

    async def run(self, function, **options):
        """Return the task once it has ended."""
        return await jobs.app.tasks.wait_async(await self.submit(function, **options))

    async def run_two(self, function, **options):
        """Return the results of two tasks that are submitted together."""
        tasks = await asyncio.gather(self.run(function, **options), self.run(function, **options))
        return [task.result for task in tasks]


@pytest.fixture
async def ways(converge, tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{tmp_path / 'jobs.db'}")
    importlib.reload(jobs)
    async with jobs.app.workers():
        api = TaskApi(jobs.app.tasks.store, TOKEN)
        async with HttpServer({}, Address("127.0.0.1", 0), mounts={"/tasks/": api.handle}) as server:
            yield [Way(name, converge, server.url) for name in LACKING]
    jobs.app.tasks.store.close()


def view():
    return StoreView(jobs.app.tasks.store)


def seconds_until_start(task_id):
    return (view().task(task_id)._record.not_before or 0) - time.time()


class Scenarios:
    """For each option, a method of its name checks its effect."""

    async def name(self, way):
        assert (await way.run(jobs.original)).required_capabilities == ["renamed"]

    async def isolation(self, way):
        assert (await way.run(jobs.threaded)).result == os.getpid()

    async def retries(self, way):
        assert (await way.run(jobs.broken)).attempt == 3

    async def backoff(self, way):
        task_id = await way.submit(jobs.patient)
        await until(lambda: seconds_until_start(task_id) > 0)
        assert seconds_until_start(task_id) > 1000

    async def timeout(self, way):
        assert "timed out" in (await way.run(jobs.hanging)).error

    async def concurrency(self, way):
        assert await way.run_two(jobs.single) == [1, 1]

    async def budget(self, way):
        assert (await way.run(jobs.thrifty)).result == [{"requests": 3}]

    async def durable(self, way):
        assert (await way.run(jobs.resumed)).attempt == 2
        assert jobs.calls["step", way.name] == 1

    async def compensate(self, way):
        assert (await way.run(jobs.order)).error == "sold out"
        await until(lambda: way.name in jobs.refunded)

    async def on_restart(self, way):
        assert (await way.run(jobs.order_later)).error == "sold out"
        await until(lambda: f"{way.name} later" in jobs.refunded)

    async def limits(self, way):
        assert await way.run_two(jobs.limited) == [1, 1]

    async def index(self, way):
        task = await way.run(jobs.indexed)
        selector = Selector(name="indexed", where={"tag": way.name})
        assert [found.id for found in view().select(selector)] == [task.id]
        assert view().scanned(selector) == {}

    async def by(self, way):
        task_id = await way.submit(jobs.bought)
        await way.run(jobs.indexed)  # so the workers have seen the earlier task
        assert jobs.app.tasks.get_task(task_id).attempt == 0

    async def user(self, way):
        assert (await way.run(jobs.plain, user="ann")).result[0] == "ann"

    async def tenant(self, way):
        assert (await way.run(jobs.plain, tenant="acme"))._chain.named_tenant == "acme"

    async def may(self, way):
        task = await way.run(jobs.order, may={"charge": {"tag": "another"}})
        assert "tag" in task.error

    async def expires(self, way):
        soon = "0.000001s" if way.name == "command" else 0.000001
        assert "expired" in (await way.run(jobs.plain, expires=soon)).error

    async def key(self, way):
        assert await way.submit(jobs.indexed, key=way.name) == await way.submit(jobs.indexed, key=way.name)

    async def priority(self, way):
        assert (await way.run(jobs.indexed, priority=7)).priority == 7

    async def delay(self, way):
        assert seconds_until_start(await way.submit(jobs.plain, delay=3000)) > 1000

    async def deadline(self, way):
        assert "deadline" in (await way.run(jobs.bought, deadline=0.1)).error

    async def detached(self, way):
        assert (await way.run(jobs.indexed, detached=True)).constraints["detached"]

    async def session(self, way):
        assert await way.run_two(jobs.plain, session="ann") == [[None, 1], [None, 1]]

    async def if_busy(self, way):
        first = await way.submit(jobs.bought, session="ann", if_busy="join")
        assert await way.submit(jobs.bought, session="ann", if_busy="join") == first


@pytest.mark.parametrize("option", OPTIONS)
async def test_each_way_to_submit_applies_or_refuses(option, ways):
    scenario = getattr(Scenarios(), option)
    for way in ways:
        if option in LACKING[way.name]:
            with pytest.raises(Refused, match=option):
                await scenario(way)
        else:
            await scenario(way)


async def test_each_way_stores_the_constraints_that_the_options_declare(ways):
    stored = set()
    for function in jobs.app.agents.values():
        tasks = [jobs.app.tasks.get_task(await way.submit(function)) for way in ways]
        assert [task.constraints for task in tasks] == [tasks[0].constraints] * len(ways), function.name
        stored.update(tasks[0].constraints)
    declared = {name for option in STORED_OPTIONS.values() for name in option.constraints}
    assert stored == {"claim_ttl_sec", *declared}
