"""Several hosts run one configuration on one store."""

import asyncio
import shutil
from pathlib import Path

import pytest

from converge.application._keys import members
from converge.application._supervisor import runs as _runs
from converge.application._supervisor.runs import LEASE_SEC, RunLease
from converge.application._supervisor.supervisor import run
from converge.application.config import Config, load_config
from converge.core.errors import StoreReplaced
from converge.extensions.storage.memory import MemoryStore
from converge.runtime.errors import AlreadyRunning, ConfigError

CONFIG = """
store = { use = "sqlite", path = "shared.db" }
run = { until = "lead" }
agents = [{ name = "lead", class = "converge.core.agent:Agent" },
          { name = "hand", class = "converge.core.agent:Agent" }]
"""


class Hosts:
    """Makes runs on one store, and is their clock."""

    def __init__(self, folder: Path) -> None:
        self.file, self.store, self.now = folder / "converge.toml", MemoryStore(), 1000.0
        self.file.write_text(CONFIG)

    def time(self) -> float:
        return self.now

    monotonic = time

    def config(self, keys: str, *settings: str) -> Config:
        return load_config(self.file, [f"run.state={keys}", *settings])

    def lease(self, host: str, *settings: str, keys: str | None = None) -> RunLease:
        return RunLease(self.store, self.config(keys or host, *settings), host, self)

    def running(self, host: str, *settings: str) -> RunLease:
        lease = self.lease(host, *settings)
        assert lease.acquire()
        return lease


@pytest.fixture
def hosts(tmp_path: Path) -> Hosts:
    return Hosts(tmp_path)


def test_a_host_with_copied_keys_is_refused_when_the_first_renews_its_lease(hosts: Hosts) -> None:
    first, second = hosts.running("a"), hosts.lease("b", keys="a")
    assert not second.acquire()
    hosts.now += LEASE_SEC / 2
    assert first.keep()
    with pytest.raises(AlreadyRunning, match=r"lead is already running on .+ \(process \d+\).*remove .*keys here"):
        second.acquire()


@pytest.mark.guarantee("converge run does not start")
def test_one_of_the_hosts_that_wait_takes_over_from_a_silent_one_which_then_stops(hosts: Hosts) -> None:
    silent, second, third = hosts.running("a"), hosts.lease("b", keys="a"), hosts.lease("c", keys="a")
    assert not second.acquire()
    assert not third.acquire()
    hosts.now += LEASE_SEC
    assert second.acquire()
    with pytest.raises(AlreadyRunning):
        third.acquire()
    with pytest.raises(AlreadyRunning, match="taken over by"):
        silent.keep()
    assert second.keep()


def test_nobody_waits_for_a_run_that_has_stopped_or_was_killed_in_the_same_folder(hosts: Hosts) -> None:
    hosts.running("a")
    hosts.running("a").release(finished=False)
    assert hosts.store.list() == []
    assert hosts.lease("b", keys="a").acquire()


def test_hosts_with_the_same_keys_may_run_different_agents(hosts: Hosts) -> None:
    hosts.running("a", 'run.only=["lead"]')
    assert hosts.lease("b", 'run.only=["hand"]', keys="a").acquire()


def test_the_end_of_the_job_ends_the_runs_that_wait_for_it_and_no_later_ones(hosts: Hosts) -> None:
    lead, hand = hosts.running("a"), hosts.running("b", 'run.only=["hand"]')
    another_job = hosts.running("c", "run.until=hand")
    hosts.running("interrupted").release(finished=False)
    hosts.running("without-lead", 'run.only=["hand"]').release(finished=True)
    assert hand.keep()
    lead.release(finished=True)
    assert not hand.keep()
    assert another_job.keep()
    assert hosts.running("late").keep()


def test_another_version_and_other_settings_are_named_once(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    first = hosts.running("a")
    hosts.running("larger", "agents.1.count=3", "run.processes=2")
    monkeypatch.setattr(_runs, "version", lambda _: "9.9")
    hosts.running("b", "agents.1.colour=red", "limits.decisions_per_turn=3")
    assert first.keep()
    assert first.keep()
    of_version, of_settings = caplog.messages
    assert "runs converge-core 9.9, and this host 0." in of_version
    assert of_settings.endswith("runs with different settings for [limits], agent hand")


def test_a_settled_run_reads_only_a_newcomer_that_differs(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    first = hosts.running("a")
    hosts.now += LEASE_SEC
    assert hosts.running("same").keep()
    with monkeypatch.context() as patched:
        patched.setattr(hosts.store, "changes", pytest.fail)
        assert first.keep()
    newcomer = hosts.running("b", "limits.decisions_per_turn=3")
    hosts.now += LEASE_SEC / 4
    assert first.keep()
    assert not caplog.messages
    assert newcomer.keep()  # it sees that the first is alive
    caplog.clear()
    assert first.keep()
    assert "runs with different settings for [limits]" in caplog.text


def test_a_run_that_was_cut_off_long_after_its_start_learns_of_the_takeover(hosts: Hosts) -> None:
    silent = hosts.running("a")
    hosts.now += 2 * LEASE_SEC
    assert silent.keep()
    second = hosts.lease("b", keys="a")
    assert not second.acquire()
    hosts.now += LEASE_SEC
    assert second.acquire()
    with pytest.raises(AlreadyRunning, match="taken over by"):
        silent.keep()


def test_only_takes_the_names_of_entries(hosts: Hosts) -> None:
    assert [member.name for member in members(hosts.config("a", 'run.only=["hand"]'))] == ["hand"]
    with pytest.raises(ConfigError, match="Did you mean 'hand'"):
        hosts.config("a", 'run.only=["hands"]')


async def test_a_run_ends_when_its_store_is_deleted(hosts: Hosts) -> None:
    config = hosts.config("a")
    with pytest.raises(StoreReplaced):  # progress is reported once all agents have started
        await run(config, on_progress=lambda _: (config.folder / "shared.db").unlink(missing_ok=True))


@pytest.mark.guarantee("converge run does not start")
async def test_a_second_run_with_the_same_keys_starts_no_agent(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_runs, "_RENEW_SEC", 0.0)
    monkeypatch.setattr(_runs, "_POLL_SEC", 0.05)
    started, stop = asyncio.Event(), asyncio.Event()
    first = asyncio.create_task(run(hosts.config("a"), on_start=started.set, stop=stop))
    await started.wait()
    shutil.copytree(hosts.config("a").state, hosts.config("b").state)
    with pytest.raises(AlreadyRunning, match="lead is already running"):
        await run(hosts.config("b"), on_start=pytest.fail)
    stop.set()
    assert await first is False
