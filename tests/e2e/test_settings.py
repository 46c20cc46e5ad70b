"""Every setting, through every entry point: it has its effect, or is declined by name.

The rows of a group make one `converge.toml`, which is launched once for each entry point, from a folder below it.
"""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import closing
from http.client import HTTPConnection
from itertools import product
from pathlib import Path
from typing import get_args

import attrs
import pytest
import tomlkit

from converge.application.config import Config
from converge.coordination.approvals import Approvals
from converge.coordination.ballots import PoolBallots
from converge.coordination.pool_manager import PoolManager
from converge.coordination.retention import Retention
from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.identity import Identity
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.discovery import DiscoveryService
from converge.network.transport.store import StoreTransport
from converge.runtime.loop import AgentRuntime

COMMANDS = {
    (RUN := "app.run"): "../jobs.py run",
    (WORKERS := "app.workers"): "../jobs.py workers",
    (PROGRAM := "run-program"): "-m converge.cli run ../jobs.py",
    "run-toml": "-m converge.cli run",
    (WORK := "work"): "-m converge.cli work --store sqlite:../team.db --pool team --name probe --capability probe",
}
PLUGINS = {
    "hooks": "Hooks",
    "executors": "Strict",
    "transports": "Transport",
    "handlers": "handlers",
    "tools": "extra_tool",
}
TOKEN = "a-token-of-enough-length"
ONCE = {"total": 1}


@attrs.frozen
class Row:
    """`effect` is the pattern of an event, or a function of the launch.

    The entry points in `declined` do not have it, and warn with the `name` of the setting instead.
    """

    key: str
    value: object
    effect: object
    declined: tuple = ()
    name: str = ""

    def holds(self, run):
        has_effect = run.saw(self.effect) if isinstance(self.effect, str) else self.effect(run)
        if run.entry not in self.declined:
            return has_effect
        name = self.name or "[{}] {}".format(*self.key.split("."))
        warnings = re.findall(r"(?im)^.*warning.*not (?:applied|started).*$", run.log)
        return not has_effect and any(name in line for line in warnings)


def of_agent(key, value, effect, declined=(WORK,)):
    return Row(f"agents.{key}", value, effect, declined, "[[agents]]")


def of_http(key, value, **request):
    return Row(f"http.{key}", value, lambda run: run.answers("/metrics at", **request), (WORK,), "[http]")


def retention(key, seconds):
    return Row(f"retention.{key}", seconds, lambda run: run.store.get("retention:times")[key] == seconds)


def limited_turns(run):
    return not run.saw("several decisions") if run.entry == WORK else run.saw("limit decisions_per_turn")


def limited_tasks(run):
    return not run.saw("SubmitTask") if run.entry == WORK else run.saw("limit tasks of agent")


def releases_often(run):
    times = [event["at"] for event in run.saw("releasing")]
    return len(times) > 10 and times[10] - times[0] < 9  # by default, once a second


def ends_with_the_probe(run):
    (run.folder / "stop").touch()
    return run.process.returncode == 0


def serves_one_user_for_two_tenants(run):
    tasks = TaskManager(run.store)
    for tenant in ("acme", "bolt"):
        if tasks.get_task(tenant) is None:
            grants = [{"to": "elsewhere", "at": 1, "user": "ann", "tenant": tenant}]
            tasks.submit(Task(tenant, required_capabilities=["elsewhere"], constraints={"grants": grants}))
    return all(f"task {tenant} waits for a person to approve 'ReportTask'" in run.log for tenant in ("acme", "bolt"))


def waits_at_the_stop(run):
    if (task := TaskManager(run.store).get_task("long")) is None:
        TaskManager(run.store).submit(Task("long", required_capabilities=["helper"]))
    elif task.assigned_to and [*run.folder.rglob("began")] and not run.process.stdin.is_closing():
        run.stop()
    return "did not finish within [run] grace_sec, 0.1 s" in run.log


COMMON = [
    Row("store", {"use": "sqlite", "path": "team.db"}, lambda run: TaskManager(run.store).get_task("a").attempt),
    Row("plugins.hooks", ["probe", "log"], "ClaimTask done"),
    Row("log.level", "info", lambda run: "task claimed" in run.log),
    Row("pools.0.id", "team", r"started \S+ in \['team'\]"),
    Row("pools.0.governance", "democratic", lambda run: "Democratic" in repr(run.pool("team").governance)),
    of_agent("0.function", "jobs:probe", "started probe "),
    of_agent("0.pools", ["team"], r"started probe in \['team'\]"),
]
TABLE = {
    "rules": [
        *COMMON,
        Row("transport", {"use": "probe"}, "transport started"),
        Row("run.executor.use", "probe", "FailTask refused: giving up is forbidden"),
        Row("run.executor.tool_allowlist", ["echo", "ping"], "InvokeTool refused.*shell", (WORK,), "tool_allowlist"),
        Row("run.handlers", ["probe"], "Vote done: by the handler"),
        Row("run.release_interval_sec", 0.02, releases_often),
        Row("run.state", "kept", lambda run: [*run.folder.glob("kept/**/probe-1.pem")]),
        Row("log.file", "run.log", lambda run: "task claimed" in run.read("run.log")),
        Row("log.format", "json", lambda run: run.read("run.log").startswith('{"')),
        *(retention(key, 1000 + number) for number, key in enumerate(attrs.fields_dict(Retention))),
        Row("approvals.needed_for", ["ReportTask", "InvokeTool:later"], "ReportTask waiting"),
        Row("approvals.optional_tools", ["later"], "started probe"),  # or the rule above would keep it from starting
        Row("approvals.needs", 2, lambda run: run.approval.needs == 2),
        Row("approvals.timeout_sec", 900, lambda run: 600 < run.approval.deadline - time.time() <= 900),
        Row("limits.claims", {"total": 2}, "ClaimTask refused.*limit claims of agent"),
        Row("limits.messages", ONCE, "SendMessage refused.*limit messages of agent"),
        Row("limits.decisions", {"total": 12}, "Vote refused.*limit decisions of agent"),
        Row("limits.decisions_per_turn", 1, limited_turns),
        Row("limits.tasks", ONCE, limited_tasks),
        Row("limits.tool_calls", {"total": 3}, "limit tool_calls of agent", (WORK,)),
        Row("limits.tools", {"echo": ONCE}, "limit tools.echo of agent", (WORK,)),
        Row("pools.1.id", "closed", lambda run: run.pool("closed")),
        Row("pools.1.topics", ["vat"], lambda run: "vat" in repr(run.pool("closed").topics)),
        Row("pools.1.admission", {"use": "whitelist", "agents": ["ann"]}, lambda run: run.admits("closed") == ["ann"]),
        Row("pools.2.id", "trusted", lambda run: run.pool("trusted")),
        Row("pools.2.trust", {"use": "default", "scores": {"bob": 1.0}}, lambda run: "bob" in run.admits("trusted")),
        Row("pools.2.trust_threshold", 0.6, lambda run: "ann" not in run.admits("trusted")),
        Row("run.task_processes.count", 7, "concurrency 7", (WORK,), "[run.task_processes]"),
        of_agent("1.function", "jobs:helper", "started .*helper"),
        Row("run.app", "jobs", "started elsewhere", (WORK,)),
        Row("run.global_user_ids", True, serves_one_user_for_two_tenants, (WORK,)),
        Row("run.grace_sec", 0.1, waits_at_the_stop, (WORK,)),  # last, because it ends the run
    ],
    "processes": [
        *COMMON,
        Row("pools.0.limits", {"messages": ONCE}, "SendMessage refused.*limit messages of pool team"),
        of_agent("0.capabilities", ["paint"], "started probe .*paint"),
        of_agent("0.approvals", {"needed_for": ["ReportTask"]}, "ReportTask waiting"),
        of_agent("0.executor", "probe", "giving up is forbidden"),
        of_agent("0.tools", ["probe"], "InvokeTool done: extra"),
        of_agent("0.limits", {"claims": {"total": 2}}, "limit claims of agent"),
        of_agent("1.function", "jobs:helper", "started .*helper"),
        of_agent("1.name", "aide", "started aide"),
        of_agent("1.count", 3, "started aide-3"),
        of_agent("0.identity", "machine", lambda run: run.store.list("agent-name:probe@")),
        of_agent("2.class", "probes:Extra", "started extra", (RUN, WORKERS, PROGRAM, WORK)),
        of_agent("2.options", {"color": "red"}, "color red", (RUN, WORKERS, PROGRAM, WORK)),
        Row("agents.3.function", "jobs:elsewhere", lambda run: not run.saw("elsewhere")),
        Row("run.only", ["probe", "aide", "extra"], lambda run: run.saw("aide") and not run.saw("elsewhere"), (WORK,)),
        Row("run.processes", 2, lambda run: len({e["pid"] for e in run.saw("started")}) == 2, (RUN, WORKERS, WORK)),
        Row("run.dashboard", "127.0.0.1:0", lambda run: run.answers("Dashboard:", "/"), (RUN, WORKERS, WORK)),
        of_http("listen", "127.0.0.1:0"),
        of_http("public", True, Host="shop.example"),
        of_http("token", {"env": "TOKEN"}, path="/tasks/a", Authorization=f"Bearer {TOKEN}"),
        Row("run.until", "probe", ends_with_the_probe, (WORKERS, WORK)),  # last, because it ends the run
    ],
    "refused": [
        *(attrs.evolve(row, effect=lambda run: not run.saw("started"), declined=()) for row in COMMON),
        Row("plugins.disabled", ["hooks:log"], lambda run: run.process.returncode and "[plugins] disabled" in run.log),
    ],
}


def test_every_key_of_the_configuration_has_a_row():
    keys = set()
    for table in attrs.fields(attrs.resolve_types(Config)):
        # Two are derived, and `features` holds the tables of plugins: tests/core/application/test_features.py
        if table.name not in ("file", "agents_elsewhere", "features"):
            kind = next((each for each in (table.type, *get_args(table.type)) if attrs.has(each)), None)
            keys |= {f"{table.name}.{key}" for key in attrs.fields_dict(kind)} if kind else {table.name}
    keys = keys - {"agents.place", "agents.kind", "agents.driver"} | {"agents.class", "agents.function"}
    assert {".".join(re.findall("[a-z_]+", row.key)[:2]) for rows in TABLE.values() for row in rows} == keys


QUICK = {("rules", WORKERS), ("rules", WORK), ("processes", "run-toml"), ("refused", RUN), ("refused", PROGRAM)}
"""`make test` has each group and each entry point at least once."""


@pytest.mark.parametrize(
    ("group", "entry"),
    [pytest.param(*each, marks=() if each in QUICK else pytest.mark.soak) for each in product(TABLE, COMMANDS)],
)
async def test_a_setting_is_applied_or_declined_by_name(group, entry, tmp_path):
    write_project(tmp_path, TABLE[group])
    with SQLiteStore(tmp_path / "team.db") as store:
        TaskManager(store).submit_many(Task(name, required_capabilities=["probe"]) for name in "abc")
        colleague = Colleague(Identity.generate())
        transport = StoreTransport(colleague.id, store)
        async with (
            AgentRuntime(colleague, transport, discovery_service=DiscoveryService(store)),
            Launch(entry, tmp_path, store, colleague.id) as run,
        ):
            if group == "refused":
                await run.shows(lambda run: run.process.returncode)
            elif entry == WORK:
                await run.act_as_client()
            else:
                assert await run.shows(lambda run: run.saw("finished")), run.log
            assert [row.key for row in TABLE[group] if not await run.shows(row.holds)] == [], run.log


def write_project(folder, rows):
    shutil.copytree(Path(__file__).with_name("settings_project"), folder, dirs_exist_ok=True)
    (folder / "below").mkdir()
    (info := folder / "probes-1.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: probes\nVersion: 1\n")
    points = (f"[converge.{kind}]\nprobe = probes:{name}\n" for kind, name in PLUGINS.items())
    (info / "entry_points.txt").write_text("".join(points))
    data = {}
    for row in rows:
        table, (*parents, key) = data, row.key.split(".")
        for parent in parents:
            table = table.setdefault(parent, {})
        table[key] = row.value
    lists = {key: [*data[key].values()] for key in ("pools", "agents")}
    (folder / "converge.toml").write_text(tomlkit.dumps(data | lists))


class Colleague(Agent):
    def decide(self, messages, tasks):
        return []


class Launch:
    """One entry point in a process of its own, and what can be seen of it from outside."""

    def __init__(self, entry, folder, store, colleague):
        self.entry, self.folder, self.store, self.colleague = entry, folder, store, colleague
        self.deadline = time.monotonic() + 45

    async def __aenter__(self):
        with (self.folder / "stderr").open("w") as stderr:
            self.process = await asyncio.create_subprocess_exec(
                sys.executable,
                *COMMANDS[self.entry].split(),
                cwd=self.folder / "below",
                env=os.environ | {"PYTHONPATH": str(self.folder), "TOKEN": TOKEN, "COLLEAGUE": self.colleague},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
            )
        return self

    async def __aexit__(self, *_):
        self.stop()
        await self.process.communicate()

    def stop(self):
        self.process.stdin.close()
        if self.process.returncode is None and self.entry not in (WORKERS, WORK):
            self.process.terminate()

    async def shows(self, condition):
        while self.process.returncode is None and time.monotonic() < self.deadline:
            if condition(self):
                return True
            await asyncio.sleep(0.02)
        return condition(self)

    async def act_as_client(self):
        """Ask of `converge work` what `Probe` decides."""

        async def request(method, **params):
            self.process.stdin.write(json.dumps({"id": 1, "method": method, "params": params}).encode() + b"\n")
            assert b'"result"' in await self.process.stdout.readline(), self.log

        await request("initialize", protocolVersion="2025-06-18", clientInfo={"name": "test"})
        pools = PoolManager(self.store)
        pools.join_pool(self.colleague, "team")
        PoolBallots(pools).open("team", ["yes", "no"], deadline=time.time() + 600, ballot_id="v")
        for name, arguments in [
            *[("next_task", {})] * 3,
            *[("tell", {"to": "all", "text": "Hello"})] * 2,
            ("report", {"claim": "a#1", "result": "ok"}),
            ("report", {"claim": "b#1", "result": "no", "failed": True}),
            *[("vote", {"ballot": "v", "option": "yes"})] * 12,
        ]:
            await request("tools/call", name=name, arguments=arguments)

    def read(self, name):
        return file.read_text() if (file := self.folder / name).exists() else ""

    @property
    def log(self):
        return self.read("stderr") + self.read("run.log")

    @property
    def approval(self):
        (waiting,) = Approvals(self.store).waiting()
        return waiting

    def saw(self, pattern):
        events = map(json.loads, self.read("events.jsonl").split("\n")[:-1])
        return [event for event in events if re.search(pattern, event["text"])]

    def pool(self, name):
        return PoolManager(self.store).get_pool(name)

    def admits(self, pool):
        return [name for name in ("ann", "bob") if PoolManager(self.store).join_pool(name, pool)]

    def answers(self, announcement, path="/metrics", **headers):
        if not (found := re.search(rf"{announcement} http://127.0.0.1:(\d+)", self.log)):
            return False
        with closing(HTTPConnection("127.0.0.1", int(found[1]), timeout=30)) as connection:
            connection.request("GET", path, headers=headers)
            return connection.getresponse().status in (200, 202)
