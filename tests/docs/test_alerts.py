"""Prometheus's own `promtool` checks the alert rules of the docs, on the series of a real run."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.application.http.test_endpoint import running

pytestmark = pytest.mark.soak

PAGE = Path(__file__).parents[2] / "docs/reference/observability.md"
OLDEST, PAUSED, WORKERS = (
    f'converge_function_{name}{{function="bill"}}' for name in ("oldest_ready_seconds", "paused", "workers")
)
READY, LIMITED, ASLEEP = (
    f'converge_function_tasks{{function="bill",state="{state}"}}' for state in ("ready", "limited", "asleep")
)
FAILED, COMPLETED = (
    f'converge_function_ended_total{{function="bill",state="{state}"}}' for state in ("failed", "completed")
)
HEALTHY = {WORKERS: "2x300", READY: "5x300", OLDEST: "3x300", COMPLETED: "0+60x300", "up{}": "1x300"}
FUNCTION, RUN = {"function": "bill"}, {"instance": "a"}
STORIES = [  # values for each minute, the minute of the check, and the only alert then
    ({}, 290, None),
    ({OLDEST: "0+60x30"}, 20, ("ConvergeFallsBehind", FUNCTION)),
    ({OLDEST: "900x17 stale 900x10"}, 20, ("ConvergeFallsBehind", FUNCTION)),
    ({OLDEST: "0+60x12 0x20"}, 16, None),
    ({READY: "0x30", OLDEST: "0x30", LIMITED: "9000x30", ASLEEP: "8000x30", WORKERS: "0x30"}, 25, None),
    ({FAILED: "0x5 1x30"}, 7, ("ConvergeTasksFail", FUNCTION)),
    ({FAILED: "0x5 1x30"}, 20, None),
    ({WORKERS: "0x30"}, 6, ("ConvergeNoWorkers", FUNCTION)),
    ({WORKERS: "2 0 0 0 2x30"}, 6, None),
    ({"converge_store_writable{}": "1 0x30"}, 4, ("ConvergeStoreDown", {})),
    ({"converge_store_writable{}": "1 1 1 1 0 1x30"}, 4, None),
    ({"up{}": "1 0x30"}, 7, ("ConvergeNotReady", RUN)),
    ({"converge_agents_ready{}": "2x30"}, 7, ("ConvergeNotReady", RUN)),
    ({"converge_agents_ready{}": "0 0 3x30"}, 7, None),
    ({PAUSED: "1x300"}, 250, ("ConvergeStillPaused", FUNCTION)),
    ({PAUSED: "1x60 0x240"}, 250, None),
]


@pytest.fixture(scope="module")
def promtool(tmp_path_factory):
    """Runs the installed program, or else the one in Debian's package, which is unpacked without root."""
    if (program := shutil.which("promtool")) is None:
        if shutil.which("apt-get") is None:
            pytest.skip("install Prometheus, for its promtool")
        folder = tmp_path_factory.mktemp("promtool")
        for name in ("lists/partial", "cache"):
            (folder / name).mkdir(parents=True)
        apt = ["apt-get", "-qq", f"-oDir::State::Lists={folder}/lists", f"-oDir::Cache={folder}/cache"]
        subprocess.run([*apt, "update"], check=True)
        if subprocess.run([*apt, "download", "promtool"], cwd=folder, check=False).returncode:  # before Debian 13
            subprocess.run([*apt, "download", "prometheus"], cwd=folder, check=True)
        subprocess.run(["dpkg", "-x", *folder.glob("*.deb"), folder], check=True)
        program = folder / "usr/bin/promtool"
    return lambda *words, **options: subprocess.run(
        [program, *words], capture_output=True, text=True, check=False, **options
    )


async def scrape(folder, *settings):
    with SQLiteStore(folder / "run.db") as store:
        TaskManager(store).submit(Task(objective="bill", required_capabilities=["bill"]))
    async with running(folder, *settings) as site:
        await site.becomes("/ready", 200, '"agents": 3')
        return await site.becomes("/metrics", 200, READY, 'converge_function_workers{function=""} 3')


@pytest.mark.parametrize("processes", [1, 2])
async def test_a_scrape_lacks_only_help_texts(promtool, tmp_path, processes):
    done = promtool("check", "metrics", input=await scrape(tmp_path, f"run.processes={processes}"))
    findings = (done.stdout + done.stderr).splitlines()
    assert [line for line in findings if not line.endswith(" no help text")] == []
    assert "converge_function_run_seconds no help text" in findings, "it is read as one histogram"


async def test_the_alerts_fire_when_they_should_and_only_then(promtool, tmp_path):
    rules = re.search(r"```yaml\n(# alerts.yml\n.*?)```", PAGE.read_text(), re.DOTALL)[1]
    alerts = re.findall(r"alert: (\w+)", rules)
    assert set(alerts) == {firing[0] for *_, firing in STORIES if firing}
    lines = re.findall(r"^(\w+)({.*})? (\S+)$", await scrape(tmp_path), re.MULTILINE)
    real = {name + (labels or "{}"): f"{value}x300" for name, labels, value in lines if name in rules}
    tests = []
    for changes, minute, firing in STORIES:
        assert (HEALTHY | changes).keys() - {"up{}"} <= real.keys()
        series = [
            {"series": name.replace("{", '{job="converge",instance="a",'), "values": values}
            for name, values in (real | HEALTHY | changes).items()
        ]
        expected = {firing[0]: [{"exp_labels": {"job": "converge"} | firing[1]}]} if firing else {}
        checks = [
            {"eval_time": f"{minute}m", "alertname": name, "exp_alerts": expected.get(name, [])} for name in alerts
        ]
        tests.append({"name": str(changes), "interval": "1m", "input_series": series, "alert_rule_test": checks})
    (tmp_path / "alerts.yml").write_text(rules)
    (tmp_path / "tests.yml").write_text(json.dumps({"rule_files": ["alerts.yml"], "tests": tests}))
    done = promtool("test", "rules", "tests.yml", cwd=tmp_path)
    assert (done.returncode, "SUCCESS" in done.stdout) == (0, True), done.stdout + done.stderr
