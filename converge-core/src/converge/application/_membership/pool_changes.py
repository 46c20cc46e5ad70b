"""What a run does about the pools that exist: it applies its settings or says why not, and checks their members.

Settings that a run has brought last while a run with them is going. After that, a run that is left restores its own.
"""

import logging
from typing import Any
lazy from collections.abc import Callable, Mapping, Sequence

from attrs import evolve

from converge.application._builder import spec_of
from converge.application._membership.agent_names import name_of
from converge.coordination._membership.names import BID, OWN, SILENT_SEC, UNABLE, VOTE
from converge.coordination._membership.seats import Seats, named_in
from converge.core._keys.names import Key, is_fingerprint, read_keys
from converge.core._store.records import Follower
from converge.core.plain import same
from converge.core.store import DELETED
from converge.core.text import command_text, did_you_mean, shorten_ids
from converge.policy._scrypt import verifies
from converge.policy.admission import WhitelistAdmission
from converge.runtime.errors import ConfigError
lazy from converge.application._keys import Member
lazy from converge.application._membership.agent_names import Naming
lazy from converge.application.config import Config
lazy from converge.coordination._membership.pools import PoolRecord
lazy from converge.coordination.pool_manager import PoolManager
lazy from converge.core.agent import Agent
lazy from converge.inspection._membership.pool_check import shown_rules

_OPTIONS = {"admission_policy": "admission", "trust_model": "trust", "trust_threshold": "trust-threshold"}
_HOW = "docs/reference/cooperate.md says which agents can"
_log = logging.getLogger(__name__)


class PoolChanges:
    """Compares the pools of `config` with those in the store. Its methods may wait for the store."""

    def __init__(
        self, config: Config, pools: PoolManager, naming: Naming, node_id: str, token_of: Callable[[str], str | None]
    ) -> None:
        self._config = config
        self._pools = pools
        self._naming = naming
        self._node_id = node_id
        self._token_of = token_of
        self._follower = Follower(pools.store, "pool:")
        self._stored: dict[str, PoolRecord] = {}  # the pools of `config`, as of the last look
        self._own: dict[str, PoolRecord] = {}  # each with the last settings of this run or of a command
        self._differing: dict[str, PoolRecord] = {}  # the records that differ from those; checking a token is slow
        self._given_up: dict[str, PoolRecord] = {}  # the records in which there was nothing to restore

    def check(self, agents: Sequence[tuple[Member, Agent]]) -> None:
        """Name those of `agents` that cannot vote or bid. Raises `ConfigError` for a governance that cannot work."""
        for index, pool in enumerate(self._config.pools):
            here = [(member, agent) for member, agent in agents if pool.id in member.config.pools]
            if (table := self._pools._described(spec_of(pool)).governance) is not None:
                self._check_governance(self._config.place(f"[[pools]] {index} governance"), pool.id, table, here)
            kind = BID if table is None else VOTE
            names = [member.name for member, agent in here if agent._way_to_answer(kind) == UNABLE]
            if names and (kind == VOTE or any(agent._is_bidder() for _, agent in here)):
                _log.warning("pool %r does not ask %s, which cannot %s; %s", pool.id, ", ".join(names), kind, _HOW)

    def apply(self, members: Sequence[Member], *, is_quiet: bool) -> None:
        """Apply the settings of each pool, for a run of these `members`. Raises `ConfigError`."""
        for index, pool in enumerate(self._config.pools):
            wanted = self._pools._described(spec_of(pool))
            stored = self._pools._records.get(pool.id)
            own = [member for member in members if pool.id in member.config.pools]
            note = self._apply(self._config.place(f"[[pools]] {index}"), wanted, stored, own)
            if note is not None and not is_quiet:
                _log.warning("%s", note)
            stored = self._stored[pool.id] = self._pools._records.get(pool.id)
            is_own = stored.changed_on is None or not _differences(wanted, stored.settings, self._token_of(pool.id))
            self._own[pool.id] = stored if is_own else evolve(wanted, changed_on=self._node_id)
            self._keep_if_current(stored)

    def look(self, members: Sequence[Member], *, may_restore: bool) -> None:
        """Log the settings that others have changed, and restore those of runs that have all ended."""
        for key, value, _ in self._follower.poll()[1]:
            if (before := self._stored.get(key.removeprefix("pool:"))) is not None and value is not DELETED:
                stored = self._stored[before.id] = self._pools._records.decoded(key, value)
                if stored.changed_on is None:
                    self._own[stored.id] = stored
                elif changes := self._changes(before, stored):
                    _log.warning("another run has changed pool %r: %s", stored.id, changes)
        for stored in [*self._stored.values()]:
            if self._keep_if_current(stored) or not may_restore or self._given_up.get(stored.id) is stored:
                continue
            if not self._is_running(stored):
                self._restore(stored, [member for member in members if stored.id in member.config.pools])

    def report_added(self) -> None:
        """Name the agents here that are about to become members beside others, since they outlast a short run."""
        for pool in self._config.pools:
            stored = self._pools._records.get(pool.id)
            seats = Seats(self._pools.store, stored)
            here = [each for each in self._naming.here.values() if pool.id in each.member.config.pools]
            new = [each.name for each in here if each.member.key_file and each.name not in stored.removed]
            if seats.all and (names := [name for name in new if seats.find(name) is None]):
                text = (
                    "pool %r gets new members, and waits for them even after this run: %s; see `converge pools remove`"
                )
                _log.warning(text, pool.id, ", ".join(names))

    def report_omitted(self) -> None:
        """Name the members that nothing here declares or runs, since votes and auctions wait for them."""
        for pool in self._config.pools:
            declared = self._declared_names(pool.id)
            seats = Seats(self._pools.store, self._pools._records.get(pool.id)).all.values()
            omitted = [
                seat
                for seat in seats
                if seat.who.partition("@")[0] not in declared and seat.who not in declared
                if (OWN in seat.record.ways.values() if seat.record else pool.governance and is_fingerprint(seat.id))
            ]
            running = {agent.id for node in self._naming.nodes.nodes() for agent in node.agents} if omitted else set()
            if names := sorted(shorten_ids(seat.shown) for seat in omitted if running.isdisjoint(seat.keys)):
                text = (
                    "pool %r keeps and waits for members that this run does not have: %s; see `converge pools remove`"
                )
                _log.warning(text, pool.id, ", ".join(names))

    def _declared_names(self, pool_id: str, *, with_machines: bool = True) -> set[str]:
        names = set()
        for entry in (*self._config.agents, *self._config.agents_elsewhere):
            if pool_id in entry.pools and (with_machines or entry.identity != "machine"):
                names |= {name_of(entry, number + 1) for number in range(entry.count)}
                names |= {f"{entry.name}-1"} if entry.count > 1 else set()
        return names

    def _check_governance(
        self, place: str, pool_id: str, table: dict[str, Any], agents: Sequence[tuple[Member, Agent]]
    ) -> None:
        """Raise `ConfigError` if the governance `table` of a pool names an agent that cannot vote, or is no member.

        `place` is where the configuration has that table, and `agents` are those of this process.
        """
        model = self._pools.governance(pool_id, table)
        stored = self._pools._records.get(pool_id)
        named = [*named_in(model, table), *model.extra_options()]
        for member, agent in agents:
            aliases = {member.name, name_of(member.config, member.number), member.identity.fingerprint}
            if agent._way_to_answer(VOTE) == UNABLE and not aliases.isdisjoint(named):
                text = f"the governance of pool {pool_id!r} names {member.name}, which cannot vote; {_HOW}"
                raise ConfigError(member.config.place, text)
        if texts := [text for text in named if not is_fingerprint(text)]:
            declared = self._declared_names(stored.id, with_machines=False)
            seats = Seats(self._pools.store, stored)
            known = sorted(declared | {shorten_ids(seat.shown) for seat in seats.all.values()})
            for text in texts:
                if text not in declared and seats.find(text) is None:
                    hint = did_you_mean(text, known) or f" Its members are: {', '.join(known) or 'none'}."
                    problem = f"{text!r} is no member of pool {stored.id!r}; add that agent to the pool.{hint}"
                    raise ConfigError(place, problem)

    def _apply(self, place: str, wanted: PoolRecord, stored: PoolRecord, members: Sequence[Member]) -> str | None:
        """Give the `stored` pool this run's settings, from `wanted`. Return what to log, or None if none differ.

        Raises `ConfigError` if that would remove a policy, or if the pool does not admit this run's `members`.
        """
        pool = stored.id
        token = self._token_of(stored.id)
        if not (changes := _differences(wanted, stored.settings, token)):
            return None
        options = [_OPTIONS.get(name, name) for name in changes]
        flags = " ".join(f"--{option} …" for option in options)
        command = f"`{command_text(f'pools set {flags}', pool)}`"
        what = ", ".join(option.replace("-", "_") for option in options)
        # The pool has had this run's settings before. They are not restored if a command has replaced them, or a run
        # that is still going.
        is_earlier = any(not _differences(wanted, each, token) for each in stored.earlier)
        if is_earlier and (stored.changed_on is None or self._is_running(stored)):
            by = "a command" if stored.changed_on is None else "a newer run"
            return f"pool {pool!r} keeps its {what}: {by} has replaced what this run has; to go back, run {command}"
        if removed := [_OPTIONS.get(name, name) for name, value in changes.items() if value is None]:
            problem = f"pool {pool!r} already exists with a different {what}, and a run does not remove a policy"
            raise ConfigError(place, f"{problem}; declare its {' and '.join(removed)}, or run {command}")
        if not self._is_admitted(stored, members, token):
            if members:
                problem = f"pool {pool!r} does not admit {members[0].name}, so this run cannot change its {what}"
                raise ConfigError(place, f"{problem}; correct the setting, or apply it with {command}")
            return f"pool {pool!r} keeps its {what}, since this run has none of its members; run {command}"
        new = self._pools._records.change(pool, lambda record: record.with_settings(changes, self._node_id))
        details = f"({self._changes(stored, new)}){self._unlisted_members_remark(new)}"
        return f"pool {pool!r} has a new {what}; open ballots keep their rules {details}"

    def _keep_if_current(self, stored: PoolRecord) -> bool:
        """Return whether the pool has the settings of this run or of a command, and note this run in it."""
        if stored.changed_on is None or self._node_id in stored.declared_on:
            return True
        if self._differing.get(stored.id) is stored:
            return False
        if _differences(self._own[stored.id], stored.settings, self._token_of(stored.id)):
            self._differing[stored.id] = stored
            return False
        running = self._running_node_ids()

        def keep(record: PoolRecord) -> PoolRecord:
            kept_by = sorted(running.intersection(record.kept_by) | {self._node_id})
            return evolve(record, kept_by=kept_by) if same(record.settings, stored.settings) else record

        self._pools._records.change(stored.id, keep)
        return True

    def _restore(self, stored: PoolRecord, members: Sequence[Member]) -> None:
        """Undo the settings of runs that have ended, as far as a start may: this removes no policy."""
        own, token = self._own[stored.id], self._token_of(stored.id)
        changes = {
            name: value for name, value in _differences(own, stored.settings, token).items() if value is not None
        }
        if not changes or not self._is_admitted(stored, members, token):
            self._given_up[stored.id] = stored
            text = "pool %r keeps the settings of a run that has ended: %s; see `converge pools set`"
            _log.warning(text, stored.id, self._changes(own, stored))
            return

        def restore(record: PoolRecord) -> PoolRecord:
            if record.declared_on != stored.declared_on:
                return record
            restored = record.with_settings(changes, own.changed_on and self._node_id)
            # The undone settings do not count as replaced, so that a deploy can bring them again.
            return evolve(restored, earlier=restored.earlier[:-1] if own.changed_on else own.earlier)

        new = self._stored[stored.id] = self._pools._records.change(stored.id, restore)
        if restored := self._changes(stored, new):
            _log.warning("the run that changed pool %r has ended, so that is undone: %s", stored.id, restored)

    def _changes(self, old: PoolRecord, new: PoolRecord) -> str:
        """Return the old and the new value of each setting that differs, without secrets."""
        if not (names := [name for name, value in old.settings.items() if not same(value, new.settings[name])]):
            return ""

        was, now = (shown_rules(each, self._pools._policies.of(each)) for each in (old, new))
        return "; ".join(
            f"{name} has other secret options" if was[name] == now[name] else f"{name} was {was[name]}, is {now[name]}"
            for name in names
        )

    def _is_running(self, stored: PoolRecord) -> bool:
        """Return whether a run that has brought the pool's settings is still going."""
        return not self._running_node_ids().isdisjoint(stored.declared_on)

    def _running_node_ids(self) -> set[str]:
        return {node for node, seconds in self._naming.nodes._last_heard().items() if seconds < SILENT_SEC}

    def _is_admitted(self, stored: PoolRecord, members: Sequence[Member], token: str | None) -> bool:
        """Return whether the pool's present admission lets this run in, so that a change does not get round it."""
        if stored.admission_policy is None:
            return True
        keys = [Key(each.identity.fingerprint, name_of(each.config, each.number), "") for each in members]
        if not keys and token is not None:
            keys = [Key("a run without members", None, "")]
        return any(key.id in stored.members or self._pools._admits(stored, key, token) for key in keys)

    def _unlisted_members_remark(self, pool: PoolRecord) -> str:
        """Return a remark about the members that the pool's allow list does not have."""
        if not isinstance(self._pools._policies.of(pool).admission_policy, WhitelistAdmission):
            return ""
        keys = read_keys(self._pools.store, pool.members).values()
        names = sorted({shorten_ids(key.who) for key in keys if not self._pools._admits(pool, key, None)})
        return f"; not on its list, but members until `converge pools remove`: {', '.join(names)}" if names else ""


def _differences(wanted: PoolRecord, settings: Mapping[str, Any], token: str | None) -> dict[str, Any]:
    """Return those of the settings of a `[[pools]]` entry that differ from `settings`."""
    changes = {name: value for name, value in wanted.settings.items() if not same(value, settings.get(name))}
    changes.pop("allowed_task_types", None)  # an entry cannot set it
    if token is not None and "admission_policy" in changes:
        verifier = (settings.get("admission_policy") or {}).get("verifier")
        if isinstance(verifier, str) and verifies(verifier, token):  # the salt is new each time
            del changes["admission_policy"]
    return changes
