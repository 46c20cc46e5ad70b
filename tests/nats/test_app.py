"""Apps and commands on NATS."""

import asyncio
import json
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from local_nats import free_port

from converge.app import App
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.transport.nats import NatsTransport
from tests.nats.connecting import until

pytestmark = pytest.mark.quick


@pytest.fixture
def app_on(options, tmp_path):
    """Runs an app with the keys in a folder of its own, as on another machine."""

    @asynccontextmanager
    async def app_on(disk, define):
        (tmp_path / disk).mkdir(exist_ok=True)
        with SQLiteStore(tmp_path / "store.db") as store:
            transport = {"use": "nats", "url": options.url, "namespace": options.namespace}
            program = {"__file__": str(tmp_path / disk / "shop.py"), "App": App, "store": store, "transport": transport}
            app = eval("App(store, transport=transport)", program)  # an app keeps its keys beside its file
            made = define(app)
            async with app if define is publisher else app.workers():
                yield made

    return app_on


def publisher(app):
    return app.topic("prices", int)


def subscriber(seen, each):
    def define(app):
        @publisher(app).subscribe(each=each)
        async def update(price: int) -> None:
            seen.append(price)

    return define


@pytest.mark.guarantee("The NATS transport keeps a")
@pytest.mark.parametrize("each", ["machine", "deployment"])
async def test_a_subscriber_on_a_new_disk_gets_what_its_name_has_missed(app_on, each, caplog):
    seen = []
    async with app_on("old", subscriber(seen, "machine")), app_on("web", publisher) as prices:
        await prices.publish(0)
        await until(lambda: seen)
    async with app_on("web", publisher) as prices:
        await prices.publish(1)
        async with app_on("new", subscriber(seen, each)):
            await prices.publish(2)
            await until(lambda: len(seen) >= 3)
    assert sorted(seen) == [0, 1, 2]
    assert not [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


def experts(app):
    @app.agent
    async def double(n: int) -> int:
        return 2 * n

    @app.agent
    async def negate(n: int) -> int:
        return -n

    return app, double, negate


async def test_the_agents_of_a_process_share_one_connection(app_on):
    async with app_on("disk", experts) as (_, double, negate):
        assert await negate.ask(await double.ask(2)) == -4
        assert [task.get_name() for task in asyncio.all_tasks()].count("converge-nats") == 1


@pytest.mark.soak
async def test_converge_send_uses_the_transport_of_the_config_file(app_on, options, tmp_path):
    async def send(url):
        (tmp_path / "converge.toml").write_text(
            '[store]\nuse = "sqlite"\npath = "store.db"\n'
            f'[transport]\nuse = "nats"\nurl = "{url}"\nnamespace = "{options.namespace}"\ntimeout_sec = 2\n'
        )
        command = [Path(sys.executable).with_name("converge"), "send", found.ids[0], '{"n": 4}', "--wait"]
        return await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, capture_output=True, text=True)

    async with app_on("disk", experts) as (app, _, _):
        (found,) = await app.find(capability="double")
        done, failed = await send(options.url), await send(f"nats://127.0.0.1:{free_port()}")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {"result": 8}
    assert failed.returncode == 1
    assert "is not available" in failed.stderr
    assert "Traceback" not in failed.stderr


async def test_a_subscriber_that_restarts_misses_no_event_while_it_starts(app_on, monkeypatch):
    seen = []
    async with app_on("disk", subscriber(seen, "machine")):
        pass
    async with app_on("web", publisher) as prices:

        async def start_and_publish(transport, start=NatsTransport.start):
            await start(transport)
            published.append(len(published))
            await prices.publish(published[-1])

        published = []
        monkeypatch.setattr(NatsTransport, "start", start_and_publish)
        async with app_on("disk", subscriber(seen, "machine")):
            await prices.publish(-1)
            await until(lambda: -1 in seen)
    assert seen == [*published, -1]
