"""Parts of the cluster are away, or are killed during a call. No call gets a second key, and nothing hangs."""

import asyncio
import os
import signal

import dask
import pytest
import trustme
from distributed import rpc
from distributed.protocol.pickle import dumps

from converge.app import App
from tests.integrations.dask import tools
from tests.integrations.dask.clerk import add_clerk, request_for, results_in
from tests.integrations.dask.cluster import PATIENCE_SEC, Cluster, caller, until

PROGRAM = """
from converge.app import App
from tests.integrations.dask import tools
from tests.integrations.dask.clerk import add_clerk

app = App()
add_clerk(app, tools.record)
"""
CONFIG = """
[store]
use = "sqlite"
path = "shop.db"

[run]
app = "shop"
executor = {{ use = "dask", address = "{address}" }}
"""
ANNOUNCER = """
from distributed import SchedulerPlugin


class Announcer(SchedulerPlugin):
    def add_client(self, scheduler, client):
        scheduler.announced = True
        scheduler.loop.add_callback(scheduler.report, {"op": "cancelled-keys", "keys": []})
        scheduler.loop.add_callback(scheduler.remove_plugin, "announcer")


scheduler.add_plugin(Announcer(), name="announcer")
"""
"""Code for the scheduler, which then announces a cancel while the next client connects."""


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path) as cluster:
        yield cluster


async def start(cluster, workers):
    scheduler = cluster.start_scheduler()
    for _ in range(workers):
        cluster.start_worker()
    await cluster.wait_for_workers(workers)
    return scheduler


async def test_a_scheduler_that_is_away_is_named_and_the_call_gives_its_amount_back(cluster):
    app = App("memory", executor={"use": "dask", "address": cluster.address, "tool_timeout_sec": 1})
    clerk = add_clerk(app, tools.pay).options(user="ann", may={"pay": {"euros": {"total": 80}}})
    async with app.workers():
        results = results_in(await clerk.ask(request_for(("pay", {"euros": 60}), ("pay", {"euros": 50}))))
    for result in results:
        assert f"was not started: cannot reach the Dask scheduler at {cluster.address}" in result


@pytest.mark.real_starts
async def test_no_dask_worker_one_without_converge_and_a_frozen_scheduler_are_each_named(cluster):
    scheduler = await start(cluster, workers=0)
    async with caller(cluster.address, tool_timeout_sec=2) as call:
        assert f"{cluster.address} has no workers" in (await call("process_id")).error

        cluster.start_worker(has_converge=False)
        await cluster.wait_for_workers(1)
        assert "No module named 'converge'; install" in (await call("process_id")).error

        scheduler.send_signal(signal.SIGSTOP)
        outcome = await call("process_id")
        assert f"cannot reach the Dask scheduler at {cluster.address}" in outcome.error
        assert not outcome.may_be_done
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def test_the_job_of_a_killed_dask_worker_runs_again_with_the_same_key(cluster, tmp_path):
    await start(cluster, workers=2)
    async with caller(cluster.address) as call:
        outcome = asyncio.create_task(call("record", folder=str(tmp_path), waits=True))
        await until(lambda: tools.runs(tmp_path))
        os.kill(tools.runs(tmp_path)[0].process_id, signal.SIGKILL)
        await until(lambda: len(tools.runs(tmp_path)) == 2)
        tools.open_gate(tmp_path)
        assert (await outcome).value == "recorded"
    first, second = tools.runs(tmp_path)
    assert first.once_key == second.once_key
    assert first.process_id != second.process_id


async def test_calls_avoid_a_dask_worker_with_a_stopped_job_and_its_death_leaves_no_job(cluster, tmp_path, caplog):
    async def until_jobs_are(*names):
        list_jobs = eval("lambda dask_scheduler: [key.partition('-')[0] for key in dask_scheduler.tasks]", {})
        async with cluster.client() as client, asyncio.timeout(PATIENCE_SEC):
            while await client.run_on_scheduler(list_jobs) != [*names]:  # noqa: ASYNC110  # Dask has no event for it
                await asyncio.sleep(0.02)

    scheduler = cluster.start_scheduler()
    workers = {cluster.start_worker("--resources", "GPU=1").pid for _ in range(2)}
    await cluster.wait_for_workers(2)
    async with caller(cluster.address, resources={"record": {"GPU": 1}, "process_id": {"GPU": 1}}) as call:

        async def stop_running_call(folder):
            folder.mkdir()
            running = asyncio.create_task(call("record", folder=str(folder), waits=True))
            await until(lambda: tools.runs(folder))
            if folder.name == "frozen":
                scheduler.send_signal(signal.SIGSTOP)
            running.cancel()
            await asyncio.wait({running})
            return tools.runs(folder)[0].process_id

        busy = await stop_running_call(tmp_path / "stopped")
        assert {(await call("process_id")).value for _ in range(4)} == workers - {busy}
        await until_jobs_are("placeholder")
        os.kill(busy, signal.SIGKILL)
        await until_jobs_are()

        await stop_running_call(tmp_path / "frozen")
        await until(lambda: "calls may wait behind it" in caplog.text)
        scheduler.send_signal(signal.SIGCONT)
        await until_jobs_are()
    assert "ignores cancellation" not in caplog.text
    assert asyncio.all_tasks() == {asyncio.current_task()}


@pytest.mark.parametrize(
    "stop", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.soak)], ids=lambda stop: stop.name
)
async def test_a_call_ends_with_its_scheduler_and_calls_work_after_a_restart(cluster, tmp_path, stop):
    scheduler = await start(cluster, workers=2)
    async with caller(cluster.address, tools.record_in_a_second) as call:
        running = asyncio.create_task(call("record", folder=str(tmp_path), waits=True))
        await until(lambda: tools.runs(tmp_path))
        scheduler.send_signal(stop)
        lost = await running
        assert f"the Dask cluster at {cluster.address} lost the job" in lost.error
        assert lost.may_be_done

        cluster.kill_all()
        not_started = await call("record_in_a_second", folder=str(tmp_path))
        assert f"cannot reach the Dask scheduler at {cluster.address}" in not_started.error

        await start(cluster, workers=1)
        assert (await call("process_id")).value == cluster.processes[-1].pid
    assert len(tools.runs(tmp_path)) == 1


async def test_the_call_of_a_killed_worker_of_ours_runs_again_with_the_same_key(cluster, tmp_path):
    """Our worker too can use only loopback addresses here, which shows that the client looks for no other."""
    (tmp_path / "shop.py").write_text(PROGRAM)
    (tmp_path / "converge.toml").write_text(CONFIG.format(address=cluster.address))
    killed = cluster.launch("converge.cli", "run")
    await start(cluster, workers=2)
    request = request_for(("record", {"folder": str(tmp_path), "waits": True}))
    submit = cluster.launch("converge.cli", "submit", "clerk", "--ask", request, "--wait")
    await until(lambda: tools.runs(tmp_path))
    killed.kill()
    killed.wait()
    cluster.launch("converge.cli", "run")
    await until(lambda: len(tools.runs(tmp_path)) == 2)
    tools.open_gate(tmp_path)
    await until(lambda: submit.poll() is not None)
    assert submit.returncode == 0
    assert "recorded" in cluster.logs()
    first, second = tools.runs(tmp_path)
    assert first.once_key == second.once_key


def tls_settings(folder, authority):
    """Return Dask's settings for a certificate of `authority` in each role, by their environment variables."""
    folder.mkdir()
    authority.cert_pem.write_to_path(folder / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "own.pem")
    roles = ("CLIENT", "SCHEDULER", "WORKER")
    settings = {f"DASK_DISTRIBUTED__COMM__TLS__{role}__CERT": str(folder / "own.pem") for role in roles}
    return settings | {"DASK_DISTRIBUTED__COMM__TLS__CA_FILE": str(folder / "ca.pem")}


def dask_settings(variables):
    return dask.config.set({name[5:].lower().replace("__", "."): value for name, value in variables.items()})


async def test_it_takes_the_settings_of_dask_for_tls(tmp_path, monkeypatch):
    ours = tls_settings(tmp_path / "ours", trustme.CA())
    strangers = tls_settings(tmp_path / "strangers", trustme.CA())
    for name, value in ours.items():
        monkeypatch.setenv(name, value)  # for the cluster: this process has read its environment already
    with Cluster(tmp_path, "tls") as cluster:
        with dask_settings(ours):
            await start(cluster, workers=1)
            async with caller(cluster.address) as call:
                assert (await call("process_id")).value == cluster.processes[-1].pid
        for settings, reason in (({}, "ssl_context"), (strangers, "certificate")):
            with dask_settings(settings):
                async with caller(cluster.address, tool_timeout_sec=2) as call:
                    error = (await call("process_id")).error
            assert f"cannot reach the Dask scheduler at {cluster.address}" in error
            assert reason in error


async def test_a_greeting_that_meets_another_message_is_tried_again(cluster):
    await start(cluster, workers=1)

    async def run_on_scheduler(expression):
        function = eval(f"lambda dask_scheduler: {expression}", {})
        async with rpc(cluster.address) as scheduler:
            return (await scheduler.run_function(function=dumps(function)))["result"]

    await run_on_scheduler(f"exec({ANNOUNCER!r}, {{'scheduler': dask_scheduler}})")
    async with caller(cluster.address) as call:
        outcome = await call("process_id")
    assert (outcome.error, await run_on_scheduler("dask_scheduler.announced")) == (None, True)
