"""examples/pipeline gives the right results while its processes are killed and replaced."""

import json
import os
import runpy
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest
from local_postgres import LocalPostgres

from converge.coordination._journal import read_calls
from converge.core.task import TaskState
from converge.testing.simulation import run_in_virtual_time

EXAMPLE = Path(__file__).parents[2] / "examples" / "pipeline"
STOPS, DOCUMENTS, LIMIT = 20, 12, 3


@pytest.fixture
def pipeline(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    return runpy.run_path(str(EXAMPLE / "pipeline.py"))


def test_it_prints_what_its_readme_shows(pipeline, capsys):
    async def run():
        async with pipeline["app"].workers():
            await pipeline["main"]()

    run_in_virtual_time(run())
    assert f"$ python pipeline.py\n{capsys.readouterr().out}```" in (EXAMPLE / "README.md").read_text()


@pytest.fixture(params=["sqlite", "postgres"])
def tasks(request, pipeline, tmp_path, monkeypatch):
    with ExitStack() as stack:
        url = f"sqlite:{tmp_path}/p.db" if request.param == "sqlite" else stack.enter_context(LocalPostgres()).url
        monkeypatch.setenv("CONVERGE_STORE", url)
        stack.enter_context(pipeline["app"].tasks.store)
        yield pipeline["app"].tasks


class Host:
    """`converge run` on a copy of the example, whose services write to `log`."""

    def __init__(self, folder, log):
        self.folder, self.log = shutil.copytree(EXAMPLE, folder), log
        shutil.copy(Path(__file__).with_name("logged_services.py"), folder / "pipeline_services.py")
        self.start()

    def start(self):
        command = [sys.executable, "-m", "converge.cli", "run", "pipeline.py"]
        self.process = subprocess.Popen(command, cwd=self.folder, env=os.environ | {"SERVICE_LOG": str(self.log)})

    def stop(self, how):
        self.process.send_signal(how)
        self.process.wait(60)
        with self.log.open("a") as file:
            file.write(json.dumps([time.monotonic(), self.process.pid, "exit", None, None, None]) + "\n")


def read_log(log):
    return sorted(map(json.loads, log.read_text().split("\n")[:-1]))


def wait_for_work(hosts, log):
    """Return a host that has begun a call since its start, so that stopping it disturbs something."""
    since = time.monotonic()
    while time.monotonic() < since + 90:
        busy = {pid for at, pid, event, *_ in read_log(log) if at > since and event == "begin"}
        for host in hosts:
            assert host.process.poll() is None
            if host.process.pid in busy:
                return host
        time.sleep(0.05)
    pytest.fail("no call has begun for 90 s")


def stored_results(tasks):
    for task in tasks.list_tasks(limit=10_000):
        yield task.result
        if task.objective == "ingest":
            yield from (
                call.get("result") for call in read_calls(tasks.store, task.id).values() if call["kind"] == "step"
            )


def check_calls(log, stored_by):
    running, keys, pids, most = {}, defaultdict(set), defaultdict(list), 0
    for at, pid, event, result, key, tenant in read_log(log):
        if event == "exit":
            running = {call: tenant for call, tenant in running.items() if call[0] != pid}
        elif event == "end":
            del running[pid, result]
        else:
            assert at < stored_by.get(result, at + 1), f"{result} ran again after it was stored"
            assert pid not in pids[result], f"{result} ran twice in one process"
            assert result not in {other for _, other in running}, f"{result} ran beside its replacement"
            running[pid, result] = tenant
            keys[result].add(key)
            pids[result].append(pid)
            if tenant:
                most = max(most, [*running.values()].count(tenant))
    assert not running, "orphans"
    assert most == LIMIT
    assert {len(each) for each in keys.values()} == {1}, "a call changed its key"
    assert len(set.union(*keys.values())) == len(keys), "two calls share a key"
    assert any(len(each) > 1 for result, each in pids.items() if "stuck" not in result), "nothing was interrupted"


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_it_survives_twenty_kills_and_deploys(pipeline, tasks, tmp_path):
    random, ingest, log = Random(26), pipeline["ingest"], tmp_path / "calls"
    log.touch()
    hosts = [Host(tmp_path / name, log) for name in "ab"]
    batches, stored_by = [], {}
    try:
        for number, how in enumerate(random.sample([signal.SIGKILL, signal.SIGTERM] * (STOPS // 2), STOPS)):
            tenant, documents = random.choice(["acme", "zeta"]), [f"d{number}-{n:02}" for n in range(DOCUMENTS)]
            batches.append((ingest.submit(tenant, documents, 3), tenant, documents, number % 5 != 4))
            if number % 2:  # some reviews come early, and some find the task waiting
                handle, _, _, is_approved = batches[number // 2]
                handle.send("review", is_approved)
            if number == STOPS - 3:
                stuck = ingest.submit("stuck", documents)
            host = wait_for_work(random.sample(hosts, 2), log)
            time.sleep(random.uniform(0, 1.5))
            if number == STOPS - 1:
                stuck.cancel()
            stored_by = dict.fromkeys([*stored_results(tasks)], time.monotonic()) | stored_by
            host.stop(how)
            stored_by = dict.fromkeys([*stored_results(tasks)], time.monotonic()) | stored_by
            host.start()

        for handle, _, _, is_approved in batches[STOPS // 2 :]:
            handle.send("review", is_approved)
        for handle, tenant, documents, is_approved in batches:
            published = " ".join(f"{tenant}/{document}".upper() for document in documents)
            assert handle.result(120) == (published if is_approved else "rejected")
            assert sorted(item for _, item in handle.stream()) == [f"read {document}" for document in documents]

        children = defaultdict(list)
        for task in tasks.list_tasks(limit=10_000):
            if task.objective == "extract":
                children[task.parent_id].append(task.state)
        assert children.pop(stuck.id) == [TaskState.CANCELLED] * DOCUMENTS
        assert children == {handle.id: [TaskState.COMPLETED] * DOCUMENTS for handle, *_ in batches}
        check_calls(log, stored_by)
    finally:
        for host in hosts:
            host.stop(signal.SIGKILL)
