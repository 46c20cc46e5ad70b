"""The runs that share a store, on any hosts: which identities each has leased, how it is configured, when it ends.

Each keeps a record `run:<id>` in the store, and renews it. A new run whose agents are in another record waits: if that
record is renewed, the new run is refused; if it stays unchanged for a whole lease, the new run takes over. A run that
comes back after that finds the newer record, and stops. `run:<id>:end` tells a run that its job was finished elsewhere.
"""

from __future__ import annotations

import hashlib
import json
import logging
import math
import os
import platform
import re
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack
from importlib.metadata import version
from typing import TYPE_CHECKING, NamedTuple
from uuid import uuid4

import attrs

from converge.application._keys import members
from converge.application._plugins import ConfiguredPlugins
from converge.application._store_wait import StoreWait
from converge.core._store.records import Follower
from converge.core.clock import Clock, SystemClock
from converge.core.errors import StoreError, StoreReplaced, StoreUnavailable
from converge.core.store import DELETED, versioned
from converge.runtime.errors import AlreadyRunning

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from converge.application.config import AgentConfig, Config
    from converge.core.plain import Plain
    from converge.core.store import Store

LEASE_SEC = 20.0
_RENEW_SEC = LEASE_SEC / 4
_POLL_SEC = 0.5
_STALE_SEC = 86_400.0  # more than the clocks of two hosts differ
_PREFIX, _END = "run:", ":end"
_log = logging.getLogger("converge.application._runs")


@attrs.define
class _Record:
    host: str
    process_id: int
    lock: str  # equal for two runs that exclude each other by the lock of their state folder
    version: str
    agents: list[str]  # their ids
    settings: dict[str, str]  # a digest of each part of the configuration that runs should agree on
    until: str | None
    order: int = 0  # in which runs got their leases; 0 while this one waits for it
    renewed_at: float = 0.0

    def __str__(self) -> str:
        return f"{self.host} (process {self.process_id})"


class _Seen(NamedTuple):
    record: _Record
    version: int
    at: float  # when this version was first read, by the monotonic clock


class RunLease:
    """The record of one run of `config` in `store`. `lock` names the lock of its state folder, which it holds.

    Not thread-safe. Store errors propagate, and the call can then be retried.
    """

    def __init__(self, store: Store, config: Config, lock: str, clock: Clock | None = None) -> None:
        self._store, self._config = versioned(store), config
        self._clock = SystemClock() if clock is None else clock
        self._key, self._follower = f"{_PREFIX}{uuid4()}", Follower(self._store, _PREFIX)
        self._names = {member.identity.fingerprint: member.name for member in members(config)}
        entries = {agent.name: f"{agent.name} {agent.driver}" for agent in (*config.agents, *config.agents_elsewhere)}
        self._record = _Record(
            host=platform.node(),
            process_id=os.getpid(),
            lock=lock,
            version=version("converge-core"),
            agents=[*self._names],
            settings=_digests(config),
            until=entries.get(config.run.until or ""),
        )
        self._first_version, self._renewed = 0, -math.inf
        self._seen: dict[str, _Seen] = {}
        self._warnings: set[str] = set()

    def acquire(self) -> bool:
        """Try to take the lease, and return False to be called again. Raises `AlreadyRunning` if another run has it."""
        if not self._first_version:
            self._first_version = self._store.compare_and_set(self._key, self._stamped(), 0)
        self._read()
        dead = [key for key, seen in self._seen.items() if self._clock.time() - seen.record.renewed_at > _STALE_SEC]
        for key, (other, written, at) in self._rivals().items():
            if written > self._first_version:
                if other.order:
                    raise AlreadyRunning(self._conflict(other, "is already running on"))
            elif other.lock == self._record.lock or key in dead or self._clock.monotonic() - at >= LEASE_SEC:
                dead.append(key)
            else:
                self._warn(f"these agents last ran on {other}; waiting up to {LEASE_SEC:g} s to see if they still do")
                return False
        self._record.order = self._first_version
        self._renew()
        if dead:
            self._store.delete_many(dead)
        return True

    def keep(self) -> bool:
        """Renew the lease if due. Return False if the job is finished; raise `AlreadyRunning` after a takeover."""
        self._read()
        for other, _, _ in self._rivals().values():
            if other.order > self._record.order:
                raise AlreadyRunning(self._conflict(other, "was cut off from the store, and has been taken over by"))
        for other, written, _ in self._others().values():
            if other.order and written > self._first_version:  # it is alive
                self._compare(other)
        if self._clock.monotonic() - self._renewed >= _RENEW_SEC:
            self._renew()
        return self._key + _END not in self._seen

    def release(self, *, finished: bool) -> None:
        """Give up the lease. If the agents of `until` have `finished` here, end the other runs that wait for them."""
        if finished and any(agent.name == self._config.run.until for agent in self._config.agents):
            self._read()
            waiting = [key for key, seen in self._others().items() if seen.record.until == self._record.until]
            self._store.put_many({key + _END: self._stamped() for key in waiting})
        self._store.delete_many([self._key, self._key + _END])

    def _renew(self) -> None:
        self._store.put(self._key, self._stamped())
        self._renewed = self._clock.monotonic()

    def _stamped(self) -> Plain:
        return attrs.asdict(self._record) | {"renewed_at": self._clock.time()}

    def _read(self) -> None:
        import msgspec  # a run on a store in memory does not need it

        is_complete, changes = self._follower.poll()
        if is_complete:
            self._seen.clear()
        for key, value, written in changes:
            self._seen.pop(key, None)
            if value is not DELETED and key != self._key:
                try:
                    self._seen[key] = _Seen(msgspec.convert(value, _Record), written, self._clock.monotonic())
                except msgspec.ValidationError as error:
                    self._warn(f"ignoring {key!r}, which is not the record of a run: {error}")

    def _others(self) -> dict[str, _Seen]:
        return {key: seen for key, seen in self._seen.items() if not key.endswith(_END)}

    def _rivals(self) -> dict[str, _Seen]:
        return {key: seen for key, seen in self._others().items() if self._names.keys() & seen.record.agents}

    def _conflict(self, other: _Record, what: str) -> str:
        name = next(self._names[agent_id] for agent_id in other.agents if agent_id in self._names)
        keys = self._config.state / "keys"
        return f"{name} {what} {other}, with the same key; to run on both, remove {keys} here, and new keys are made"

    def _compare(self, other: _Record) -> None:
        own = self._record
        if other.version != own.version:
            self._warn(f"{other} runs converge-core {other.version}, and this host {own.version}")
        if parts := [part for part, digest in own.settings.items() if other.settings.get(part, digest) != digest]:
            self._warn(f"{other} runs with different settings for {', '.join(parts)}")

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            _log.warning("%s", text)


def _digests(config: Config) -> dict[str, str]:
    agents = (*config.agents, *config.agents_elsewhere)
    parts: dict[str, object] = {
        "[transport]": ConfiguredPlugins(config).transport_table()["use"],  # the address of a hub may differ
        **{f"[{name}]": attrs.asdict(getattr(config, name)) for name in ("limits", "approvals")},
        **({} if config.retention is None else {"[retention]": attrs.asdict(config.retention)}),
        **{f"pool {pool.id}": attrs.asdict(pool) for pool in config.pools},
        **{f"agent {agent.name}": _settings_of(agent) for agent in agents},
    }
    return {
        part: hashlib.sha256(json.dumps(value, sort_keys=True, default=_text_of).encode()).hexdigest()[:8]
        for part, value in parts.items()
    }


def _settings_of(agent: AgentConfig) -> dict[str, object]:
    unset = ["identity"] if agent.identity is None else []  # so that the digest is that of a release without this key
    left_out = attrs.filters.exclude("source", "home", *unset)
    return attrs.asdict(attrs.evolve(agent, count=1, place=""), filter=left_out)


def _text_of(value: object) -> str:
    """Return a text that is equal in all processes, also for an object that a program gives as an option."""
    return re.sub(" at 0x[0-9a-f]+", "", str(value))


class LeaseThread:
    """Holds a `RunLease` in a thread, so that neither a busy event loop nor a busy store thread can lose it.

    `lock` is the descriptor of the run's lock. `acquired` is done when the agents may start. `ended` is done when they
    must stop, with an error or because the job was finished elsewhere.
    """

    def __init__(self, open_store: Callable[[], AbstractContextManager[Store]], config: Config, lock: int) -> None:
        self.acquired, self.ended = Future[None](), Future[None]()
        self._stop, self._finished = threading.Event(), False
        file = os.fstat(lock)
        arguments = open_store, config, f"{SystemClock().origin or platform.node()}:{file.st_dev}:{file.st_ino}"
        self._thread = threading.Thread(target=self._run, args=arguments, name="converge-run-lease", daemon=True)
        self._thread.start()

    def release(self, *, finished: bool) -> None:
        """Like `RunLease.release`, once the agents have stopped. Blocks; after a signal only briefly."""
        self._finished = finished
        self._stop.set()
        self._thread.join(None if finished else 4 * _POLL_SEC)

    def _run(self, open_store: Callable[[], AbstractContextManager[Store]], config: Config, lock: str) -> None:
        try:
            with ExitStack() as stack:
                wait, store = StoreWait(), None
                while store is None:
                    try:
                        store = stack.enter_context(open_store())
                    except StoreUnavailable as error:
                        if self._stop.wait(wait.pause_after(error)):
                            return
                lease = RunLease(store, config, lock)
                try:
                    self._hold(lease)
                finally:
                    self._release(lease)
        except BaseException as error:  # noqa: BLE001  # raised where the run waits
            if not self.ended.done():
                self.ended.set_exception(error)

    def _hold(self, lease: RunLease) -> None:
        while not lease.acquire():
            if self._stop.wait(_POLL_SEC):
                return
        self.acquired.set_result(None)
        is_failing = False
        while not self._stop.wait(_POLL_SEC):
            try:
                if not lease.keep() and not self.ended.done():
                    self.ended.set_result(None)
                is_failing = False
            except StoreReplaced:
                raise  # no retry can help, so the run ends
            except (StoreError, OSError) as error:
                if not is_failing:
                    _log.warning("cannot renew the lease of this run, trying again: %s", error)
                is_failing = True

    def _release(self, lease: RunLease) -> None:
        deadline = time.monotonic() + (3 * LEASE_SEC if self._finished else 0.0)  # the others wait to hear of the end
        while True:
            try:
                return lease.release(finished=self._finished)
            except (StoreError, OSError) as error:
                if not isinstance(error, ConnectionError) or time.monotonic() >= deadline:
                    return _log.warning("cannot tell other hosts that this run has ended: %s", error)
            time.sleep(_POLL_SEC)
