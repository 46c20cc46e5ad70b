"""Ballots: one vote per agent, in a store that processes share.

The record under `ballot:<id>` holds the question, the votes and the result. Voting and closing are each one
compare-and-set on it, so no vote is lost and the result is final. `BallotBox` counts any vote; `PoolBallots` opens
ballots in which the members of a pool vote and its governance decides. Both work on the same records: a vote by
`BallotBox` in a ballot of a pool follows the rules of that ballot.

A ballot that an app has opened `has_calls`: it asks each member in a record of its own, a `Call`, which also takes the
vote. A *seat* is a member of a pool: one key, or one name with all its keys.
"""

import logging
import math
import threading
from copy import deepcopy
from typing import Any
from uuid import uuid4
lazy from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence

from attrs import evolve

from converge.coordination._membership.names import Names
from converge.coordination._membership.seats import Seats, named_in, with_ids, with_texts_replaced
from converge.coordination._polls.ballot_record import Ballot, BallotResult, as_offered, check_option
from converge.coordination._polls.calls import ANSWERED, Call, Calls
from converge.coordination._polls.vote_count import count, with_answers
from converge.coordination._protocols.deadlines import Deadlines
from converge.coordination.errors import (
    BallotError,
    BallotExists,
    BallotOpen,
    ForeignRecord,
    GovernanceUnavailable,
    UnknownBallot,
    VoteRefused,
)
from converge.core._keys.names import is_fingerprint, read_key
from converge.core._store.records import Follower, Records
from converge.core.clock import Clock, SystemClock
from converge.core.store import DELETED, Store
from converge.plugins import default_manager
from converge.policy.governance import GovernanceModel, UnrestoredGovernance
lazy from converge.coordination.pool_manager import PoolManager
lazy from converge.core._keys.names import Key
lazy from converge.core.plain import Plain
lazy from converge.core.store import VersionedStore
lazy from converge.plugins import PluginManager

_PREFIX = "ballot:"
_OPEN = "ballot-open:"
_log = logging.getLogger("converge.coordination.ballots")
_mappings = threading.Lock()  # one for all: several ballot boxes may share a mapping, which has no lock of its own


class BallotBox:
    """Votes by ballot id, in a mapping id -> {agent id: option} or in a store. This is what the `Vote` decision uses.

    Any agent may vote for any option, and the ballot stays open; how to count the votes is up to the reader, for
    example with `Consensus`. Only a ballot of a pool has rules, and `clock` decides whether a vote in it is in time.

    Safe to use from multiple threads, and from processes that share the store.
    """

    def __init__(self, votes: MutableMapping[str, dict[str, Plain]] | Store, *, clock: Clock | None = None) -> None:
        self._clock: Clock = SystemClock() if clock is None else clock
        self._mapping = None if isinstance(votes, Store) else votes
        self._records = _records(votes) if isinstance(votes, Store) else None

    @property
    def blocking(self) -> bool:
        """Whether calls may wait for a disk or a network."""
        return self._records is not None and self._records.store.blocking

    def cast(self, vote_id: str, agent_id: str, option: Plain) -> None:
        """Count `option` as the vote of `agent_id`, whose identity the caller has checked.

        The first vote of an agent counts; repeating it is not an error. An option is any plain data except None, which
        means "no decision", and NaN. Raises `VoteRefused` with the reason, and `TypeError` for an option that the store
        cannot hold.
        """
        if not vote_id or not agent_id:
            raise VoteRefused(vote_id, agent_id, "the ids of the ballot and the agent must be non-empty strings")

        if self._mapping is not None:
            with _mappings:
                ballot = Ballot(id=vote_id, votes=self._mapping.get(vote_id, {}))
                self._mapping[vote_id] = ballot.with_vote(agent_id, option, self._clock.time()).votes
            return
        assert self._records is not None  # there is a mapping or a store
        store = self._records.store
        key, call = _find_voter(store, vote_id, agent_id)

        def vote(ballot: Ballot) -> Ballot:
            return ballot.with_vote(_elector_id(store, ballot, key), option, self._clock.time())

        # The ballot of an app has asked the agent in a record of its own, which takes the vote.
        if call is not None and _store_vote_as_answer(store, call, agent_id, option, self._clock.time()):
            return
        existing = self._records.create(vote(Ballot(id=vote_id)))
        if existing is not None:  # there are votes already, or it is a ballot of a pool
            self._records.change(vote_id, vote)

    def votes(self, vote_id: str) -> dict[str, Plain]:
        """Return a copy of the votes so far, by agent id; empty when there are none."""
        if self._mapping is not None:
            with _mappings:
                return deepcopy(self._mapping.get(vote_id, {}))
        assert self._records is not None  # there is a mapping or a store
        ballot = self._records.find(vote_id)
        return {} if ballot is None else _with_answers_so_far(self._records.store, ballot).votes


class PoolBallots:
    """Ballots of the pools of `pools`, in the same store: the members vote, the governance of the pool decides.

    A ballot is closed when all have voted or its deadline has passed, by the next call that notices: `vote`, `result`,
    `close` or `close_due`, in any process. `clock` decides whether the deadline has passed.

    Safe to use from multiple threads, and from processes that share the store.
    """

    def __init__(self, pools: PoolManager, *, clock: Clock | None = None) -> None:
        self._pools = pools
        self._clock: Clock = SystemClock() if clock is None else clock
        self._store = pools.store
        self._records = _records(pools.store)
        self._follower = Follower(self._records.store, _OPEN)
        self._unclosed = Deadlines()
        self._lock = threading.Lock()

    @property
    def blocking(self) -> bool:
        """Whether calls may wait for a disk or a network."""
        return self._pools.blocking

    def open(
        self,
        pool_id: str,
        options: Sequence[Plain],
        *,
        deadline: float,
        question: Plain = None,
        agent_id: str | None = None,
        ballot_id: str | None = None,
        rules: Mapping[str, Any] | None = None,
    ) -> Ballot:
        """Open and return a ballot for the pool's current members. Its id is random unless given.

        `options` are 1 to 1,000 different strs, numbers, bools or bytes; `deadline` is in Unix seconds. `agent_id` is
        the member that opens it. `rules` are only allowed without `agent_id`, from your own code, because they
        influence the result: `tie_breaker` and `fallback` (options), `weights` (agent id -> number) and `chambers`
        (`{"a": [agent ids], "b": [agent ids]}`), as the governance of the pool uses them. Names can stand for ids.

        The keys of one name have one vote together.

        Opening a ballot that exists with the same settings returns it. Raises `BallotExists` when the settings differ;
        `BallotError` when the agent is not a member or gives rules, or when the pool has no members;
        `GovernanceUnavailable` when the pool has no governance that works in this process; `UnknownPool`; `ValueError`
        for invalid settings and `TypeError` for a question that is not plain data. Nothing is stored then.
        """
        ballot_id = str(uuid4()) if ballot_id is None else _check_id(ballot_id)
        if not isinstance(options, list | tuple):
            raise ValueError(f"options must be a list, not {options!r}")
        pool = self._pools._records.get(pool_id)
        if agent_id is not None and agent_id not in pool.members:
            raise BallotError(f"{agent_id!r} is not a member of pool {pool_id!r} and cannot open a ballot", ballot_id)
        if agent_id is not None and rules:
            raise BallotError("an agent cannot give rules to a ballot; open it without agent_id", ballot_id)
        draft = Ballot(
            id=ballot_id,
            pool_id=pool_id,
            question=question,
            options=list(options),
            rules=dict(rules or {}),
            opened_by=agent_id,
            deadline=deadline,
        )
        return self._create(self._with_electorate(draft, Seats(self._store, pool)))

    def _with_electorate(self, draft: Ballot, seats: Seats, awaited: Iterable[str] = ()) -> Ballot:
        """Return `draft` with its voters and its governance. `seats` are the pool's members, one for each name or key.

        A member that has stopped (`is_away`) votes only if the governance or the rules name it. The `awaited` vote too,
        though they have not joined yet.
        """
        assert draft.pool_id is not None  # the caller has set it
        if not seats.all:
            raise BallotError(f"pool {draft.pool_id!r} has no members who could vote", draft.id)
        governance = self._governance_with_ids(draft.pool_id, draft.id, seats)
        rules = _respell_members(draft.rules, seats.id_of)
        # The model names members as it does in a ballot of all seats.
        names = {seat.id: seat.shown for seat in seats.all.values() if seat.record is not None}
        of_all = evolve(draft, electorate=sorted({*seats.all, *awaited}), names=names, governance=governance)
        _require_distinct_names(of_all)
        model = self._pools.governance(draft.pool_id, of_all.governance_by_name())
        extra_options = _extra_options(model, of_all)

        named = {*named_in(model, governance), *extra_options, *_named_by(rules)}
        counted = [seat for seat in seats.all.values() if not seat.is_away or seat.id in named]
        electorate = {*(seat.id for seat in counted), *awaited}
        if not electorate and not draft.has_calls:  # the ballot of an app ends undecided
            raise BallotError(f"all members of pool {draft.pool_id!r} have stopped, so none could vote", draft.id)
        ballot = evolve(
            draft,
            electorate=sorted(electorate),
            names={seat: name for seat, name in names.items() if seat in electorate},
            replicas={key: seat.id for seat in counted for key in seat.keys if key != seat.id},
            governance=governance,
            extra_options=extra_options,
            rules=rules,
            opened_at=self._clock.time(),
        )
        ballot.check()
        return ballot

    def _create(self, ballot: Ballot) -> Ballot:
        """Store and return a new ballot, or return the stored one. Raises `BallotExists` if its settings differ.

        A record without a pool has only votes that were cast before there was anything to vote on. It is replaced.
        """
        existing = self._records.find(ballot.id)
        if existing is None or existing.pool_id is None:
            if ballot.is_over(self._clock.time()):
                raise ValueError(f"the deadline {ballot.deadline!r} has passed; give Unix seconds in the future")
            self._store.put(_OPEN + ballot.id, True)  # first, so that no open ballot is ever missing from the list
            existing = self._records.create(ballot)  # None if it has stored this one
        if existing is None:
            return ballot
        if existing.pool_id is None:
            existing = self._records.change(ballot.id, lambda known: ballot if known.pool_id is None else known)
        return _check_same(existing, ballot)

    def get(self, ballot_id: str) -> Ballot | None:
        """Return the ballot from the store, or None if the pools have none with this id."""
        ballot = self._records.find(ballot_id)
        return None if ballot is None or ballot.pool_id is None else _with_answers_so_far(self._store, ballot)

    def vote(self, ballot_id: str, agent_id: str, option: Plain) -> bool:
        """Count the vote of `agent_id`, whom the caller has authenticated. Return False if already counted.

        The last vote closes the ballot. If its governance is not available in this process, the vote still counts and
        a warning is logged. Raises `VoteRefused` with the reason, and `UnknownBallot`.
        """
        key, call = _find_voter(self._store, ballot_id, agent_id)
        if call is not None and _store_vote_as_answer(self._store, call, agent_id, option, self._clock.time()):
            return call.state != ANSWERED  # the app that waits for this ballot closes it
        before: Ballot | None = None  # `with_vote` returns this same object for a repeated vote

        def vote(ballot: Ballot) -> Ballot:
            nonlocal before
            before = ballot
            return _of_pool(ballot).with_vote(_elector_id(self._store, ballot, key), option, self._clock.time())

        ballot = self._records.change(ballot_id, vote)
        if not ballot.is_closed and ballot.is_due(self._clock.time()):
            try:
                self.close(ballot_id)
            except GovernanceUnavailable as error:
                _log.warning("%s", error)
        return ballot is not before

    def votes(self, ballot_id: str) -> dict[str, Plain]:
        """Return the votes so far, by agent id. Raises `UnknownBallot`."""
        return self._read_with_answers(ballot_id).votes

    def result(self, ballot_id: str) -> BallotResult | None:
        """Return the result, closing the ballot if it is due; None while it is open. Raises the errors of `close`."""
        ballot = self._read_with_answers(ballot_id)
        if not ballot.is_closed and not ballot.is_due(self._clock.time()):
            return None
        return self.close(ballot_id).result

    def close(self, ballot_id: str) -> Ballot:
        """Close the ballot and return it, with the result decided by the pool's governance.

        The result is final: when several processes close a ballot at the same time, all get the one that was stored. A
        model that raises, or returns something that is not an option, decides nothing, and `result.failure` says why.

        Raises `BallotOpen` when the ballot is not due, `GovernanceUnavailable` when the model cannot be restored in
        this process (another process can still close the ballot), and `UnknownBallot`.
        """

        def close(ballot: Ballot) -> Ballot:
            now = self._clock.time()
            if _of_pool(ballot).is_closed:
                return ballot
            if not _with_answers_so_far(self._store, ballot).is_due(now):
                raise BallotOpen(
                    f"ballot {ballot_id!r} is open until {ballot.deadline} or until all {len(ballot.electorate)} "
                    "members have voted",
                    ballot_id,
                )
            model = self._governance_model(ballot)
            if ballot.has_calls:  # its votes are in the requests to the members, which now take no more
                ballot = with_answers(ballot, Calls(self._store).close(ballot_id), model)
            result, reason = count(ballot, model)
            return evolve(ballot.with_result(result, now), reason=reason)

        closed = self._records.change(ballot_id, close)
        if closed.has_calls:
            Calls(self._store).delete(ballot_id)
        self._unlist(ballot_id)
        return closed

    def close_due(self) -> list[str]:
        """Close all ballots that are due and return their ids. Failures are logged, and those ballots stay open."""
        closed = []
        for ballot in self._list():
            try:
                if ballot.is_due(self._clock.time()):
                    closed.append(self.close(ballot.id).id)
            except (BallotError, ForeignRecord) as error:
                _log.warning("%s", error)
        return closed

    def list_open(self, agent_id: str | None = None) -> list[Ballot]:
        """Return the ballots that accept votes: all of them, or those in which this agent may vote.

        The cost depends on the number of open ballots, not on how many have ended.
        """
        now = self._clock.time()
        ballots = [ballot for ballot in self._list(after=now) if not ballot.is_over(now)]
        if agent_id is None or not ballots:
            return ballots
        key = read_key(self._store, agent_id)
        if key.ending is not None:  # the key is retired or revoked
            return []
        return [ballot for ballot in ballots if ballot.is_elector(_elector_id(self._store, ballot, key))]

    def _read_with_answers(self, ballot_id: str) -> Ballot:
        return _with_answers_so_far(self._store, _of_pool(self._records.get(ballot_id)))

    def _list(self, after: float = -math.inf) -> list[Ballot]:
        """Return the unclosed ballots, except those whose deadline is known to be no later than `after`.

        `ballot-open:<id>` is written before a ballot and deleted after its end.
        """
        self._records.format.migrate()
        with self._lock:
            is_complete, changes = self._follower.poll()
            if is_complete:  # the changes list all keys, and replace what was known
                self._unclosed = Deadlines()
            for key, value, _ in changes:
                ballot_id = key.removeprefix(_OPEN)
                if value is DELETED:
                    self._unclosed.discard(ballot_id)
                else:
                    self._unclosed.put(ballot_id, None)  # its deadline is not known until it is read
            return self._read_unclosed(self._unclosed.after(after))

    def _read_unclosed(self, ballot_ids: list[str]) -> list[Ballot]:
        """Return those of these ballots that are not closed, and note their deadlines. Closed ones leave the list."""
        found = []
        for ballot_id in ballot_ids:
            try:
                ballot = self.get(ballot_id)
            except ForeignRecord as error:
                _log.warning("%s", error)
                continue
            if ballot is not None and ballot.is_closed:
                self._unlist(ballot.id)
            elif ballot is not None:
                self._unclosed.put(ballot_id, ballot.deadline)
                found.append(ballot)
        return found

    def _unlist(self, ballot_id: str) -> None:
        try:
            self._store.delete(_OPEN + ballot_id)
        except Exception:  # noqa: BLE001  # the result is stored, whatever the store raises here
            _log.exception("could not remove %s from the open ballots; the next call tries again", ballot_id)

    def _governance_model(self, ballot: Ballot) -> GovernanceModel:
        """Return the model that counts this ballot. Raises `GovernanceUnavailable` if this process lacks its plugin."""
        assert ballot.pool_id is not None  # the caller has checked it
        model = self._pools.governance(ballot.pool_id, ballot.governance_by_name())
        if isinstance(model, UnrestoredGovernance):
            raise GovernanceUnavailable(
                f"ballot {ballot.id!r} cannot be closed in this process: the governance {model.name!r} of pool "
                f"{ballot.pool_id!r} was not restored ({model.reason}); close it in a process that has the plugin",
                ballot.id,
            )
        return model

    def _governance_with_ids(self, pool_id: str, ballot_id: str, seats: Seats) -> dict[str, Any]:
        """Return the table of the pool's governance as a ballot stores it. Raises `GovernanceUnavailable`.

        A member has several spellings: its name, `mailer-1` for the first of several, and each key that it has or had.
        The ballot stores the id of its seat for them.
        """
        table = self._pools.governance_table(pool_id)
        model = None if table is None else self._pools.governance(pool_id, table)
        if table is None or model is None or isinstance(model, UnrestoredGovernance):
            problem = "its governance cannot be restored in this process"
            if table is None:
                line = f'app.pool("{pool_id}", governance="democratic")'
                problem = f"the pool has no governance; write {line}, or set governance in its [[pools]] entry"
            raise GovernanceUnavailable(f"cannot open a ballot in pool {pool_id!r}: {problem}", ballot_id)
        table = with_texts_replaced(table, lambda text: seats.id_of(text) if is_fingerprint(text) else text)
        return with_ids(table, model.member_options, seats.id_of)


def _require_distinct_names(ballot: Ballot) -> None:
    """Raise `BallotError` if the governance model could not tell two voters apart by their names."""
    for agent_id, name in ballot.member_names().items():
        if name != ballot.names.get(agent_id, agent_id):
            problem = f"two members of pool {ballot.pool_id!r} are called {ballot.names[agent_id]!r}"
            raise BallotError(f"{problem}; rename or remove one of them", ballot.id)


def _extra_options(model: GovernanceModel, ballot: Ballot) -> dict[str, list[Plain]]:
    """Return the options, such as a veto, that `model` gives to voters, by id. Raises `GovernanceUnavailable`."""
    if isinstance(model, UnrestoredGovernance):
        problem = f"its governance does not take the names of members in its options ({model.reason})"
        raise GovernanceUnavailable(f"cannot open a ballot in pool {ballot.pool_id!r}: {problem}", ballot.id)
    try:
        extra = dict(model.extra_options())
        names = ballot.member_names()
        return {agent_id: [*map(check_option, extra[name])] for agent_id, name in names.items() if name in extra}
    except Exception as error:  # whatever a plugin raises
        raise GovernanceUnavailable(
            f"cannot open a ballot: extra_options of the governance of pool {ballot.pool_id!r} failed "
            f"({type(error).__name__}: {error})",
            ballot.id,
        ) from error


def _rules_by_name(ballot: Ballot) -> dict[str, Any]:
    return _respell_members(ballot.rules, lambda seat: ballot.names.get(seat, seat))


def _named_by(rules: Mapping[str, Any]) -> set[str]:
    """Return the members that have a weight or a chamber. The rules need not be valid yet."""
    chambers = rules.get("chambers")
    groups = [rules.get("weights"), *(chambers.values() if isinstance(chambers, dict) else ())]
    valid_groups = [group for group in groups if isinstance(group, dict | list)]
    return {member for group in valid_groups for member in group if isinstance(member, str)}


def _respell_members(rules: Mapping[str, Any], spell: Callable[[str], str]) -> dict[str, Any]:
    """Return the rules of a ballot with each member in them as `spell` gives it: by id, or by name."""
    changed = with_ids(rules, ["weights"], spell)
    if isinstance(chambers := changed.get("chambers"), dict):
        changed["chambers"] = with_ids(chambers, chambers, spell)
    return changed


def recount(
    ballot: Ballot | Mapping[str, Any], *, plugins: PluginManager | None = None, model: GovernanceModel | None = None
) -> BallotResult:
    """Count a closed ballot again, using only its record; equal to `Ballot.result` unless someone changed the record.

    `ballot` is a ballot or the stored value. The governance model is built from the table in the record with
    `plugins`; give `model` for one that is not a plugin. Raises `BallotOpen` when it is not closed, `ValueError` for a
    value that is not a ballot, and a `PluginError` when the model cannot be built.
    """
    known = ballot if isinstance(ballot, Ballot) else Ballot.from_plain(dict(ballot))
    if not known.is_closed:
        raise BallotOpen(f"ballot {known.id!r} is not closed, so it has no result yet", known.id)
    if model is None:
        manager = default_manager() if plugins is None else plugins
        built = manager.build("governance", known.governance_by_name(), where="governance")
        if not isinstance(built, GovernanceModel):
            raise ValueError(f"governance: {type(built).__qualname__} is not a GovernanceModel")
        model = built
    result, _reason = count(known, model)
    return result


def _find_voter(store: VersionedStore, ballot_id: str, agent_id: str) -> tuple[Key, Call | None]:
    """Return the key of a voter, and the `Call` in which the ballot asks it for its vote, if there is one.

    Raises `VoteRefused` if the key has ended, or may not answer that request.
    """
    key, request = Calls(store).find(ballot_id, agent_id)
    if key.ending is not None:
        raise VoteRefused(ballot_id, agent_id, f"its key is {key.ending.state}", key.name)
    if request is None:
        return key, None

    # A request goes to a name, which may have several keys. The key that the ballot lists (`seat`) may answer, and so
    # may the one that has taken the request (`by`). Any other key has to be a member of the pool.
    is_known_key = agent_id in (request.seat, request.by)
    if not is_known_key and not _is_member(store, request.pool, agent_id):
        raise VoteRefused(ballot_id, agent_id, f"pool {request.pool!r} has not admitted this key", key.name)
    return key, request


def _store_vote_as_answer(store: VersionedStore, call: Call, agent_id: str, option: Plain, now: float) -> bool:
    """Store a vote as the answer to `call`, unless its ballot has just closed. Raises `VoteRefused`."""
    try:
        offered = as_offered(option, call.options)
        return bool(Calls(store).change([call], lambda known: known.answered(agent_id, offered, None, now)))
    except ValueError as error:
        raise VoteRefused(call.poll, agent_id, str(error), call.shown if call.is_named else None) from None


def _seat_in(store: VersionedStore, ballot: Ballot, agent_id: str) -> str:
    """Return the id under which `ballot` stores the vote of an agent: its seat, which all its replicas share."""
    elector = _elector_id(store, ballot, read_key(store, agent_id))
    return ballot.replicas.get(elector, elector)


def _elector_id(store: VersionedStore, ballot: Ballot, key: Key) -> str:
    """Return the id under which the agent with the signing key `key` votes in `ballot`.

    Usually that is the key's id. But a ballot lists its voters when it opens, and a named agent may get a new key
    later, as in a deploy. If the pool has admitted that key, it votes under the id that the ballot lists for the name.
    """
    if ballot.pool_id is None or key.name is None:
        return key.id
    if ballot.is_elector(key.id):
        return key.id

    listed_id = _listed_id_of_name(store, ballot, key.name)
    if listed_id is not None and _is_member(store, ballot.pool_id, key.id):
        return listed_id
    return key.id


def _listed_id_of_name(store: VersionedStore, ballot: Ballot, name: str) -> str | None:
    """Return the id that `ballot` lists for the agent called `name`, or None."""
    # The ballot may have the name as it is shown to people: `mailer-1` for the first of several agents `mailer`.
    record = Names(store).find([name]).get(name)
    shown_name = None if record is None else record.shown
    for listed_id, listed_name in ballot.names.items():
        if listed_name in (name, shown_name):
            return listed_id
    return None


def _is_member(store: VersionedStore, pool_id: str, agent_id: str) -> bool:
    pool: Any = store.get(f"pool:{pool_id}")
    return pool is not None and agent_id in pool["members"]


def _with_answers_so_far(store: VersionedStore, ballot: Ballot) -> Ballot:
    """Return `ballot` with the answers that its poll requests have by now."""
    if not ballot.has_calls or ballot.is_closed:
        return ballot
    return with_answers(ballot, Calls(store).of(ballot.id))


class _BallotRecords(Records[Ballot]):
    def find(self, record_id: str) -> Ballot | None:
        self.format.migrate()  # older ballots and votes cannot be read in place
        return super().find(record_id)


def _records(store: Store) -> Records[Ballot]:
    return _BallotRecords(store, _PREFIX, Ballot, UnknownBallot)


def _of_pool(ballot: Ballot) -> Ballot:
    """Return `ballot`. Raises `UnknownBallot` for votes that no pool asked for."""
    if ballot.pool_id is None:
        raise UnknownBallot(ballot.id)
    return ballot


def _check_id(value: object) -> str:
    if not isinstance(value, str) or not value:
        raise ValueError(f"the id of a ballot must be a non-empty string, not {value!r}")
    return value


def _check_same(existing: Ballot, ballot: Ballot) -> Ballot:
    differing = existing.differing_settings(ballot)
    if differing:
        raise BallotExists(
            f"ballot {existing.id!r} already exists with a different {', '.join(differing)}; choose another id",
            existing.id,
        )
    return existing
