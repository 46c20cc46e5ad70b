"""The names of one process's agents: their keys are enrolled, join their pools, and replace the keys that are gone."""

import asyncio
import logging
import math
import time
from typing import NamedTuple
lazy from collections.abc import Callable, Iterable, Mapping, Sequence

from converge.application._keys import Member, with_new_key
from converge.application._program_config import ProgramAgent
from converge.coordination._membership.names import BID, OWN, SILENT_SEC, VOTE, Enrolment, NameRecord, Names
from converge.coordination._tasks.known import terms
from converge.core._keys.names import RETIRED, REVOKED, read_key, read_keys
from converge.core._store.records import Follower
from converge.core.text import command_text
from converge.network.nodes import _NEWS, NodeDirectory
from converge.runtime.dead_letters import _hand_over_dead_letters
from converge.runtime.errors import ConfigError
lazy from converge.application.config import AgentConfig
lazy from converge.coordination._membership.names import Replica
lazy from converge.coordination.pool_manager import PoolManager
lazy from converge.runtime.loop import AgentRuntime

_log = logging.getLogger(__name__)


class Named(NamedTuple):
    """An agent of this process that has a name. Tasks that require `capability` reach that name."""

    name: str
    member: Member
    runtime: AgentRuntime
    capability: str

    @property
    def key(self) -> str:
        """The id of its key."""
        return self.member.identity.fingerprint


def name_of(entry: AgentConfig, number: int) -> str:
    """Return the name in the store. That of an entry's first agent does not depend on `count`, nor does its key."""
    return entry.name if number == 1 else f"{entry.name}-{number}"


class Naming:
    """For the agents on the node `node_id`. `token_of` returns the token for a pool, if there is one.

    Except for `move_mail`, its methods may wait for the store, and are for one thread at a time.
    """

    def __init__(self, pools: PoolManager, node_id: str, token_of: Callable[[str], str | None]) -> None:
        self._pools = pools
        self._node_id = node_id
        self._token_of = token_of
        self._store = pools.store
        self.names = Names(pools.store)
        self.nodes = NodeDirectory(pools.store)
        self.here: dict[str, Named] = {}
        """The enrolled agents, by name."""
        self.before_stop: list[Callable[[], None]] = []
        """What features write before the seats are given up, within the same short timeout."""
        self._former_names: dict[str, str] = {}  # by the names of members whose keys were rotated
        self._rotated: set[str] = set()  # the keys that new ones have replaced on this disk
        self._news = Follower(pools.store, _NEWS + node_id)
        self._records: dict[str, NameRecord] = {}  # of the names here, as of the last news
        self._could_replace = True  # at the last look
        self._alive: set[str] = set()  # the nodes, at the last look
        self._left_at: dict[str, float] = {}  # when those that have stopped since the last news did so
        self._inherited: set[tuple[str, str]] = set()  # old keys and their successors
        self._to_forget: set[str] = set()  # those old keys that have ended, until the transport knows
        self._mail_to_move: list[
            tuple[Named, str, list[str]]
        ] = []  # successor, old key and its peers, as of the last look
        self._moving_mail = asyncio.Lock()
        self._told: set[object] = set()  # what has been logged

    def with_usable_keys(self, members: Sequence[Member]) -> list[Member]:
        """Return `members` with new keys in place of retired ones. Raises `ConfigError` for a revoked one."""
        keys = read_keys(self._store, (member.identity.fingerprint for member in members))
        usable = []
        for member in members:
            key = keys[member.identity.fingerprint]
            if key.ending is not None and key.ending.state == REVOKED:
                advice = "" if member.key_file is None else f"; to start it with a new one, delete {member.key_file}"
                raise ConfigError(member.config.place, f"the key {key.id[:8]} of {member.name} is revoked{advice}")
            if key.name is not None:
                self._former_names[member.name] = key.name
            if key.ending is not None:
                self._rotated.add(key.id)
            usable.append(member if key.ending is None else with_new_key(member))
        return usable

    def enrol(self, runtimes: Iterable[tuple[Member, AgentRuntime]]) -> dict[str, str]:
        """Enrol the keys of agents that are about to start here. Return the seat of each key."""
        named = [self._assign_name(member, runtime) for member, runtime in runtimes]
        self.here |= {each.name: each for each in named}
        records = self._enrol(named)
        return {each.key: records[each.name].seat for each in named}

    def enrol_others(self, members: Sequence[Member]) -> list[Member]:
        """Enrol the keys of agents that other processes of this run start. Return those that may join pools."""
        keys = read_keys(self._store, (member.identity.fingerprint for member in members))
        members = [member for member in members if keys[member.identity.fingerprint].ending is None]
        new = [member for member in members if keys[member.identity.fingerprint].name is None]
        self.names.enrol([self._enrolment(member, self._name_for(member)) for member in new])
        return members

    def join_pools(self, member: Member) -> None:
        """Join the pools of its entry. Raises `ConfigError` for one that does not admit it."""
        key = member.identity.fingerprint
        for pool in member.config.pools:
            if self._pools.join_pool(key, pool, token=self._token_of(pool)):
                continue
            if (who := read_key(self._store, key).who) in self._pools._records.get(pool).removed:
                text = "%s was removed from pool %r, and stays out; `%s` lets it in again"
                self._warn_once(text, member.name, pool, command_text("pools add", pool, who))
                continue
            text = f"pool {pool!r} does not admit {member.name}, whose id is {key}"
            raise ConfigError(f"{member.config.place} pools", text)

    def look(self, *, may_replace: bool = True) -> list[Member]:
        """Act on what has changed among the replicas of the names here. Return the members that are to be rotated."""
        self._follow(was_cut_off=self._could_replace and not may_replace)
        self._could_replace = may_replace
        shared = [record for record in self._records.values() if len(record.replicas) > 1]
        heard = self._last_heard() if shared else {}
        due = []
        returned = []
        mail = []
        for name, named in self.here.items():
            own = self._records[name].replicas.get(named.key) if name in self._records else None
            if own is None or own.heir is not None:  # this process was taken for dead
                returned.append(named)
            elif own.is_due:
                due.append(named.member)
        if returned:
            self._enrol(returned)
            for named in returned:
                self.join_pools(named.member)
        for record in shared:
            if (named := self.here[record.id]) not in returned:
                former = self._look_at_replicas(named, record, heard if may_replace else dict.fromkeys(heard, 0.0))
                mail += [(named, key, self._peers_of(named, key)) for key in former]
        self._mail_to_move = mail
        return due

    async def move_mail(self) -> None:
        """Let the transports inherit the mail of the keys that `look` has found replaced. Runs in the event loop."""
        async with self._moving_mail:
            for named, key, peers in self._mail_to_move:
                if self.here.get(named.name) is not named:  # it has stopped since
                    continue
                transport = named.runtime.transport
                if key in self._to_forget:
                    await transport.forget(key)
                    self._to_forget.discard(key)
                topics = {*transport.subscriptions, *named.runtime.agent.topics}
                if count := await transport.inherit(key, topics=topics, peers=peers):
                    _log.info("%s inherits %d messages from its former key %s", named.member.name, count, key[:8])

    def retire(self, member: Member) -> None:
        """Retire the key of an agent that has stopped to be rotated."""
        if read_key(self._store, member.identity.fingerprint).ending is None:
            self.names.end(member.identity.fingerprint, RETIRED, "its rotation")

    def stop(self, members: Iterable[Member] | None = None) -> None:
        """Record that these agents, by default all, no longer run. Other replicas then take over at once."""
        keys = None if members is None else {member.identity.fingerprint for member in members}
        stopped = {name: each.key for name, each in self.here.items() if keys is None or each.key in keys}
        self.here = {name: each for name, each in self.here.items() if name not in stopped}
        self._records = {name: each for name, each in self._records.items() if name not in stopped}
        self.names.stop(stopped, self._node_id, alone=members is not None)

    def _assign_name(self, member: Member, runtime: AgentRuntime) -> Named:
        agent = runtime.agent
        name = self._name_for(member)
        entry = member.config
        is_program = isinstance(entry, ProgramAgent)
        # A model votes by a task. That requires its seat, so that a pause of its name does not hold it back.
        is_model = bool(entry.pools) and bool(getattr(agent, "answers_by_task", None))
        if is_program and not is_model and name == member.name == entry.name and name in agent.capabilities:
            return Named(name, member, runtime, name)
        takes_tasks_by_name = not is_program and entry.name in agent.capabilities
        if takes_tasks_by_name and entry.pools and entry.identity == "machine":
            agent.capabilities.add(name)  # an auction names its winner like this: `van@9ae1c0de`
        capability = f"seat:{name}"
        may_win = is_program and entry.pools and agent._way_to_answer(BID) != "unable"
        if may_win or (entry.pools and OWN in map(agent._way_to_answer, (VOTE, BID))):
            agent.capabilities.add(capability)
        return Named(name, member, runtime, capability)

    def _name_for(self, member: Member) -> str:
        name = name_of(member.config, member.number)
        if member.config.identity != "machine":
            return name
        former = self._former_names.get(member.name) or read_key(self._store, member.identity.fingerprint).who
        return former if former.startswith(f"{name}@") else f"{name}@{member.identity.fingerprint[:8]}"

    def _enrolment(self, member: Member, name: str) -> Enrolment:
        entry = member.config
        origin = entry.source._origin if isinstance(entry, ProgramAgent) else entry.driver
        return Enrolment(
            member.identity.fingerprint, name, name if entry.identity == "machine" else member.name, origin
        )

    def _enrol(self, named: Sequence[Named]) -> dict[str, NameRecord]:
        enrolments = []
        for each in named:
            ways = {kind: each.runtime.agent._way_to_answer(kind) for kind in (VOTE, BID)}
            enrolment = self._enrolment(each.member, each.name)
            enrolments.append(enrolment._replace(host=terms.host_and_build()[0], node=self._node_id, ways=ways))
        records = self.names.enrol(enrolments)
        self._records |= records
        return records

    def _follow(self, *, was_cut_off: bool) -> None:
        """Read the names here again if there is news, or some may have been missed."""
        is_first = self._news.cursor is None
        with self._news.applying() as (is_complete, news):
            if news or was_cut_off or (is_complete and not is_first):
                self._records = self.names.find(self.here)
                self._left_at.clear()

    def _last_heard(self) -> dict[str, float]:
        """Return the seconds of silence of each node, also of those whose stop the records here may not show."""
        heard = self.nodes._last_heard()
        now = time.time()
        self._left_at |= dict.fromkeys(self._alive - heard.keys(), now)
        self._alive = {node for node, seconds in heard.items() if seconds < SILENT_SEC}
        return {node: max(SILENT_SEC, now - at) for node, at in self._left_at.items()} | heard

    def _look_at_replicas(self, named: Named, record: NameRecord, heard: Mapping[str, float]) -> frozenset[str]:
        """Replace the replicas that are gone, and return all keys that `named` has replaced.

        A new key replaces one that no longer runs if all of this holds. The two have not run side by side for ten
        minutes, which would make them replicas. They come from the same module. And the old key's pools admit the new
        one.
        """
        own = record.replicas[named.key]
        alive = {node for node, seconds in heard.items() if seconds < SILENT_SEC}
        for key, other in record.replicas.items():
            if key == named.key or other.heir is not None or other.origin != own.origin:
                continue
            if not other.runs_on(alive) and own.may_replace(other, _last_seen(other, heard)):
                record = self._replace(named, key, other) if self._joins_pools_of(named, key) else record
        former = frozenset(key for key, other in record.replicas.items() if other.heir == named.key)
        named.runtime.transport._former_ids |= former
        for key in former:
            if (key, named.key) not in self._inherited:
                self._inherit(named, key)
        return former

    def _replace(self, named: Named, key: str, seen: Replica) -> NameRecord:
        """Make `named` the successor of `key`, unless that has changed since it was `seen`."""

        def replace(record: NameRecord) -> NameRecord:
            return record.with_successor(key, named.key, time.time()) if record.replicas.get(key) == seen else record

        self._records |= self.names.change([named.name], replace)
        return self._records[named.name]

    def _inherit(self, named: Named, key: str) -> None:
        if self._records[named.name].replicas[key].is_due and read_key(self._store, key).ending is None:
            self.names.end(key, RETIRED, "its rotation")
        for pool in self._pools.get_pools_for_agent(key):
            if pool in self._pools.get_pools_for_agent(named.key):
                self._pools.leave_pool(key, pool)
        _hand_over_dead_letters(self._store, key, named.key)
        if read_key(self._store, key).ending is not None:
            self._to_forget.add(key)
        self._inherited.add((key, named.key))

    def _peers_of(self, named: Named, key: str) -> list[str]:
        if key in self._rotated:  # this is still the same machine, so what other machines have handled does not matter
            return []
        replicas = self._records[named.name].replicas
        return [other for other, replica in replicas.items() if replica.origin == replicas[key].origin]

    def _joins_pools_of(self, named: Named, key: str) -> bool:
        """Join the pools of `key`, and return whether all admit the new key. Only then does that inherit anything."""
        if (named.key, key) in self._told:  # checking a token again each second would cost too much
            return False
        for pool in self._pools.get_pools_for_agent(key):
            if not self._pools.join_pool(named.key, pool, token=self._token_of(pool)):
                self._told.add((named.key, key))
                _log.warning("pool %r does not admit the new key of %s, %s", pool, named.member.name, named.key)
                return False
        return True

    def _warn_once(self, text: str, *args: object) -> None:
        if (text, args) not in self._told:
            self._told.add((text, args))
            _log.warning(text, *args)


def _last_seen(replica: Replica, heard: Mapping[str, float]) -> float:
    """Return the Unix time of its stop or its last heartbeat; minus infinity if that is too long ago to be known."""
    if replica.stopped_at is not None:
        return replica.stopped_at
    return time.time() - heard.get(replica.node or "", math.inf)
