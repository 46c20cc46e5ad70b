"""Tools run on a real scheduler with two Dask workers, under all rules of Converge."""

# ruff: noqa: E402  # the module may be skipped before it imports Dask

from tests.platforms import require_dask

require_dask()

import asyncio
import importlib
import os
import sys
from functools import partial

import dask
import pytest
from distributed import Client, default_client, rpc
from distributed.protocol.pickle import dumps

from converge.app import App
from converge.coordination.approvals import Approvals
from converge.dask import DaskExecutor
from converge.testing.executor import ExecutorContract
from tests.integrations.dask import tools
from tests.integrations.dask.clerk import add_clerk, request_for, results_in
from tests.integrations.dask.cluster import PATIENCE_SEC, Cluster, caller, until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.start_scheduler()
        cluster.gpu_worker = cluster.start_worker("--resources", "GPU=1")
        cluster.worker_ids = {cluster.gpu_worker.pid, cluster.start_worker().pid}
        asyncio.run(cluster.wait_for_workers(2))
        yield cluster


@pytest.fixture
def app(cluster):
    return App("memory", executor={"use": "dask", "address": cluster.address})


async def ask_scheduler(client, expression):
    # A lambda of this module may refer to what pytest has put into it, which the scheduler cannot import.
    return await client.run_on_scheduler(eval(f"lambda dask_scheduler: {expression}", {}))


async def until_scheduler_has(cluster, expression):
    question = dumps(eval(f"lambda dask_scheduler: {expression}", {}))
    # Not through a `Client`, whose handshake fails if the scheduler announces a cancel in that moment.
    async with rpc(cluster.address) as scheduler, asyncio.timeout(PATIENCE_SEC):
        while not (await scheduler.run_function(function=question))["result"]:  # noqa: ASYNC110  # Dask has no event
            await asyncio.sleep(0.02)


def clients_are(count):
    return f"sum(name.startswith('Client-converge-') for name in dask_scheduler.clients) == {count}"


def jobs_are(*names):
    return f"sorted(key.partition('-')[0] for key in dask_scheduler.tasks) == {sorted(names)}"


class TestDaskExecutor(ExecutorContract):
    @pytest.fixture
    def make(self, cluster):
        return partial(DaskExecutor, address=cluster.address)


async def test_a_plain_tool_runs_on_a_dask_worker_and_other_tools_stay_here(app, cluster):
    names = "process_id", "async_process_id", "thread_process_id"
    clerk = add_clerk(app, *(getattr(tools, name) for name in names))
    async with app.workers():
        plain, *others = map(int, results_in(await clerk.ask(request_for(*((name, {}) for name in names)))))
    assert plain in cluster.worker_ids
    assert others == [os.getpid()] * 2


@pytest.mark.quick
async def test_a_total_holds_and_a_rejected_call_gives_its_amount_back(app, cluster):
    clerk = add_clerk(app, tools.pay).options(user="ann", may={"pay": {"euros": {"total": 80}}})
    request = request_for(*(("pay", {"euros": euros}) for euros in (900, 70, 50, 40, 30)))
    async with app.workers():
        too_much, rejected, first, beyond, second = results_in(await clerk.ask(request))
    assert "70 is not payable" in rejected
    assert "paid 50 to ann" in first
    assert "paid 30 to ann" in second
    assert "paid" not in too_much + beyond
    assert any(f"in process {process_id}" in first for process_id in cluster.worker_ids)


async def test_a_call_waits_for_its_approval(app, cluster, tmp_path):
    clerk = add_clerk(app, tools.record_if_approved)
    async with app.workers():
        approvals = Approvals(app.tasks.store)
        answer = asyncio.ensure_future(clerk.ask(request_for(("record_if_approved", {"folder": str(tmp_path)}))))
        await until(approvals.waiting)
        assert tools.runs(tmp_path) == []
        approvals.approve(approvals.waiting()[0].id, by="carol")
        assert "recorded" in await answer
    (run,) = tools.runs(tmp_path)
    assert run.process_id in cluster.worker_ids


@pytest.mark.parametrize("isolation", ["auto", "process"])
async def test_a_skill_is_read_in_the_worker(cluster, tmp_path, isolation, caplog):
    (tmp_path / "refunds").mkdir()
    (tmp_path / "refunds/SKILL.md").write_text("---\ndescription: About refunds.\n---\nRules of refunds.")
    app = App("memory", executor={"use": "dask", "address": cluster.address, "tool_isolation": isolation})
    clerk = add_clerk(app, {"use": "skills", "path": tmp_path})
    async with app.workers():
        assert "Rules of refunds." in await clerk.ask(request_for(("skill_refunds", {})))
    assert "Dask" not in caplog.text


async def test_a_call_that_times_out_may_have_been_done(cluster, tmp_path):
    async with caller(cluster.address, tools.record_in_a_second) as call:
        await call("process_id")  # connects
        outcome = await call("record_in_a_second", folder=str(tmp_path))
        tools.open_gate(tmp_path)
        assert "timed out after 1 s" in outcome.error
        assert outcome.may_be_done
        assert (await call("process_id")).status == "done"


async def test_without_a_timeout_all_tools_can_go_to_the_cluster(cluster):
    options = {"tool_timeout_sec": float("inf"), "tool_isolation": "process"}
    async with caller(cluster.address, tools.async_process_id, **options) as call:
        assert {(await call(name)).value for name in ("process_id", "async_process_id")} <= cluster.worker_ids


async def test_the_allow_list_and_the_limit_on_the_result_apply(cluster, tmp_path):
    async with caller(cluster.address, tool_allowlist=["record"], max_result_bytes=4) as call:
        assert (await call("process_id")).status == "refused"
        assert "at most 4" in (await call("record", folder=str(tmp_path))).error


async def test_equal_calls_each_run_through_one_client_which_ends_with_the_executor(cluster, tmp_path):
    async with caller(cluster.address) as call:
        await until_scheduler_has(cluster, clients_are(0))
        outcomes = await asyncio.gather(*(call("record", folder=str(tmp_path)) for _ in range(20)))
        await until_scheduler_has(cluster, clients_are(1))
        await until_scheduler_has(cluster, "not dask_scheduler.tasks")  # results are not kept
        with pytest.raises(ValueError, match="No clients found"):
            default_client()
        assert dask.config.get("scheduler", None) is None
    assert [outcome.value for outcome in outcomes] == ["recorded"] * 20
    assert len({run.once_key for run in tools.runs(tmp_path)}) == 20
    await until_scheduler_has(cluster, clients_are(0))
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def test_the_agents_of_an_app_share_one_client(app, cluster):
    clerk = add_clerk(app, tools.process_id)
    other = add_clerk(app, tools.process_id, name="other")
    async with app.workers():
        await asyncio.gather(*(agent.ask(request_for(("process_id", {}))) for agent in (clerk, other)))
        await until_scheduler_has(cluster, clients_are(1))
    await until_scheduler_has(cluster, clients_are(0))


async def test_an_error_arrives_whole_and_stays_out_of_the_logs_of_dask(cluster):
    async with caller(cluster.address) as call:
        outcome = await call("crash", text="a secret " + "x" * 20_000)
    assert "LookupError: a secret" in outcome.error
    assert "raise LookupError" in outcome._traceback
    assert not outcome.may_be_done
    assert "a secret" not in cluster.logs()


async def test_a_job_has_no_bytecode_which_would_crash_another_python_and_shows_no_argument(cluster, tmp_path):
    job = "next(task.run_spec for key, task in dask_scheduler.tasks.items() if task.state == 'processing')"
    async with caller(cluster.address) as call, cluster.client() as client:
        running = asyncio.create_task(call("record", folder=str(tmp_path), waits=True))
        await until(lambda: tools.runs(tmp_path))
        pickled = await ask_scheduler(client, f"__import__('cloudpickle').dumps({job})")
        shown = await ask_scheduler(client, f"repr({job})")
        tools.open_gate(tmp_path)
        assert (await running).value == "recorded"
    assert str(tmp_path).encode() in pickled
    assert b"CodeType" not in pickled
    assert str(tmp_path) not in shown


async def test_a_module_that_the_dask_workers_lack_is_named(cluster, tmp_path, monkeypatch):
    (tmp_path / "only_here.py").write_text("from converge.app import tool\n\n@tool\ndef local() -> None: ...")
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("only_here")
    try:
        async with caller(cluster.address, module.local) as call:
            assert "cannot import only_here" in (await call("local")).error
    finally:
        del sys.modules["only_here"]


async def test_a_tool_runs_where_its_resources_are(cluster):
    async with caller(cluster.address, resources={"process_id": {"GPU": 1}}) as call:
        outcomes = await asyncio.gather(*(call("process_id") for _ in range(8)))
    assert {outcome.value for outcome in outcomes} == {cluster.gpu_worker.pid}


@pytest.mark.parametrize(("resources", "text"), [({"TPU": 1}, "TPU=1"), ({"GPU": 2}, "GPU=2")])
async def test_resources_that_no_dask_worker_has_are_named(cluster, resources, text):
    async with caller(cluster.address, resources={"process_id": resources}, tool_timeout_sec=2) as call:
        outcome = await call("process_id")
    assert f"no Dask worker has the resources {text}" in outcome.error
    assert not outcome.may_be_done


async def test_resources_of_a_tool_that_the_agent_lacks_are_logged_once(cluster, caplog):
    async with caller(cluster.address, resources={"vectorize": {"GPU": 1}}) as call:
        assert [(await call("process_id")).status for _ in range(2)] == ["done"] * 2
    assert caplog.text.count("the resources of 'vectorize' do not apply") == 1


@pytest.mark.parametrize("end", ["timeout", "cancel", "close"])
async def test_a_queued_job_never_starts_after_its_call_has_ended(cluster, tmp_path, end):
    queued_folder = tmp_path / "queued"
    queued_folder.mkdir()
    resources = {name: {"GPU": 1} for name in ("record", "record_in_a_second")}
    async with caller(cluster.address, tools.record_in_a_second, resources=resources) as call:
        holder = asyncio.create_task(call("record", folder=str(tmp_path), waits=True))
        await until(lambda: tools.runs(tmp_path))
        if end == "timeout":
            assert "timed out" in (await call("record_in_a_second", folder=str(queued_folder))).error
            await until_scheduler_has(cluster, jobs_are("record", "placeholder"))
        else:
            async with caller(cluster.address, resources={"record": {"GPU": 1}}) as other_call:
                queued = asyncio.create_task(other_call("record", folder=str(queued_folder)))
                await until_scheduler_has(cluster, jobs_are("record", "record"))
                if end == "cancel":
                    queued.cancel()
                    await until_scheduler_has(cluster, jobs_are("record", "placeholder"))
            await asyncio.wait({queued})
            assert queued.cancelled() or queued.result().may_be_done
            await until_scheduler_has(cluster, jobs_are("record"))
        tools.open_gate(tmp_path)
        assert (await holder).value == "recorded"
        assert (await call("record", folder=str(tmp_path))).value == "recorded"  # it would be behind the queued job
        await until_scheduler_has(cluster, jobs_are())
    assert tools.runs(queued_folder) == []


async def test_a_call_that_is_cancelled_while_results_are_fetched_ends_no_other_call(cluster, monkeypatch):
    fetching = asyncio.Event()
    may_fetch = asyncio.Event()
    real_fetch = Client._gather_remote

    async def fetch_later(*arguments):  # until then, each further result joins this request
        fetching.set()
        await may_fetch.wait()
        return await real_fetch(*arguments)

    monkeypatch.setattr(Client, "_gather_remote", fetch_later)
    async with caller(cluster.address) as call:
        first = asyncio.create_task(call("process_id"))
        await fetching.wait()
        second = asyncio.create_task(call("process_id"))
        await until_scheduler_has(cluster, "[task.state for task in dask_scheduler.tasks.values()] == ['memory'] * 2")
        first.cancel()
        await asyncio.wait({first})
        may_fetch.set()
        assert (await second).value in cluster.worker_ids
