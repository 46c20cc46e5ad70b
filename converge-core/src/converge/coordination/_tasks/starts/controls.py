"""What the controls of a store mean for the agents of this process.

A control (`converge.coordination.controls`) applies to the function `name`, to the tasks with the input value `where`,
and on a `host` or in a `build` (a version of the deployed code). None stands for any.

A pause hides the ready tasks of a function from the agents. Changed limits, and the pause of an input value, go to
`Admission`, in the form that `load_limits` returns. A *share* gives one build a fraction of the tasks: its processes
earn *credit* as tasks start anywhere, and spend one credit for each claim.
"""

import math
from collections import Counter
from functools import cached_property
from typing import Any
lazy from collections.abc import Collection, Iterable, Mapping

from converge.coordination._tasks.starts.limits import digest_of
from converge.coordination.controls import Control, _possible_values, read_controls
from converge.core._store.tags import Tag, function_of
from converge.core._store.task_layout import CONTROLS, MISSING, field_of
from converge.core.plain import same
lazy from converge.coordination._tasks.known.cache import TaskCache
lazy from converge.coordination._tasks.known.terms import AgentTerms
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination._tasks.starts.limits import Limits
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.clock import AwakeClock
lazy from converge.core.plain import Plain
lazy from converge.network.nodes import NodeDirectory

_SHARE_SEC = 0.25  # between two readings of how many tasks have started
_KINDS = ("running", "per_second")  # of limits


class Controls:
    """Follows the controls. Hold the cache's lock for `update` and `load_limits`; the rest is for any thread."""

    def __init__(self, tasks: TaskStore, cache: TaskCache, terms: AgentTerms, clock: AwakeClock) -> None:
        self._tasks = tasks
        self._cache = cache
        self.terms = terms
        self._clock = clock
        self.active: tuple[Control, ...] = ()
        """The controls that concern this process."""
        self._stored: list[Control] = []
        self._seen = 0  # the cache's `controls_seen` when they were read
        self._ends_at = math.inf  # the Unix time at which the next of them ends
        self._changes = 0  # of those that `Admission` applies
        self._admitted: frozenset[str] = frozenset()  # the functions to which those apply
        self._credit: dict[str, float] = {}  # how many more tasks a share allows, by function
        self._started: Counter[str] | None = None  # by all, at the last reading
        self._share_at = math.inf  # the monotonic time of the next reading

    @property
    def version(self) -> tuple[int, int]:
        """The versions of the agents here (0 until one has run) and of the controls. The limits depend on both."""
        return self.terms.version, self._changes

    @property
    def due_at(self) -> float:
        """The monotonic time at which `update` has something to do."""
        if not self.active:
            return math.inf
        return min(self._share_at, self._clock.monotonic() + self._ends_at - self._clock.time())

    @property
    def holds_back(self) -> bool:
        """Whether this process leaves tasks that others may take."""
        return any(control.host or control.build for control in self.active)

    def update(self) -> None:
        """Take in new and expired controls, and wake the agents if they may find more."""
        if self._seen != (seen := self._cache.controls_seen):
            has_any = self._tasks.lanes.read([CONTROLS], 1)  # on some stores, this is much cheaper
            self._stored = read_controls(self._tasks.store) if has_any else []
            self._seen = seen
            self._update_active()
        elif self.active and self._clock.time() >= self._ends_at:
            self._update_active()
        if self.active and self._clock.monotonic() >= self._share_at:
            self._earn_credit()

    def load_limits(self) -> dict[str, Limits]:
        """Return the limits, possibly none, of each function of an agent here, as the controls have changed them.

        `Admission` applies them from now on. So this also notes which functions have such a control: `try_start` lets
        their tasks start only with a permit from `Admission`.
        """
        limits = self.terms.limits()  # as the code of each function declares them
        controls_of: dict[str, list[Control]] = {}
        for name in limits:
            if own := [control for control in self.active if self._changes_limits(control, name)]:
                controls_of[name] = own
        self._admitted = frozenset(controls_of)
        for name, own in controls_of.items():
            limits[name] = with_controls(limits[name], own, self._defaults_of(name))
        return limits

    def allows_function(self, required: Collection[str]) -> bool:
        """Return whether an agent here may start tasks that require this."""
        if not self.active:
            return True
        paused = (control for control in self.active if control.kind == "pause" and control.where is None)
        if any(pause.name is None or pause.name in required for pause in paused):
            return False
        return self._share_of(required) is None or self._credit.get(function_of(required), 0.0) >= 1

    def at_most(self, limit: int, capabilities: Collection[str] | None) -> int:
        """Return how many ready tasks to ask for. Others cannot see those for a moment, so a share takes few."""
        has_share = self._share_at != math.inf
        if not has_share:
            return limit
        if any(self._share_of([name]) is None for name in capabilities or ()):  # one of its functions has no share
            return limit
        names = capabilities or list(self._credit)
        credit = sum(max(0.0, self._credit.get(name, 0.0)) for name in names)
        return int(max(1, min(limit, credit)))

    def try_start(self, record: TaskRecord) -> bool:
        """Return whether an agent here may start this task, and if so, count it towards a share."""
        required = record.required_capabilities
        if not self.allows_function(required):
            return False
        # Under a changed limit, a task needs a permit from `Admission`. An award gets none.
        needs_permit = not record.is_award_only and not self._admitted.isdisjoint(required)
        if needs_permit and not record.is_admitted:
            return False
        if self._has_paused_value(record):
            return False
        if self._share_of(required) is not None:
            self._credit[function_of(required)] -= 1
        return True

    def _has_paused_value(self, record: TaskRecord) -> bool:
        """Return whether a pause names the value of one of the task's inputs."""
        required = record.required_capabilities
        pauses = [control for control in self.active if control.kind == "pause" and control.name in (None, *required)]
        paused_values = [pause.where for pause in pauses if pause.where]
        if not paused_values:
            return False
        for whole in self._tasks.whole([record]):  # with its large inputs
            defaults = self._defaults_of(function_of(required))
            if any(has_value(whole, field, text, defaults) for field, text in paused_values):
                return True
        return False

    def _defaults_of(self, function: str) -> dict[str, Plain]:
        """Return the default arguments of a function, as far as they are known."""
        # For an unknown function, `dict()` gives no defaults.
        get_defaults = self.terms.defaults.get(function, dict)
        return get_defaults()

    def _update_active(self) -> None:
        """Set `active` to the stored controls that apply here and now, and wake the agents if it has changed."""
        now = self._clock.time()
        host, build = self.terms.place
        here = (control for control in self._stored if _applies_at(control, host, build))
        active = tuple(control for control in here if control.is_active(now))
        if active == self.active:
            return

        begun_or_ended = set(active) ^ set(self.active)
        if any(control.kind == "limit" or control.where for control in begun_or_ended):
            self._changes += 1
        self._ends_at = min((control.until for control in active if control.until is not None), default=math.inf)
        if not any(control.share for control in active):
            self._share_at = math.inf
            self._credit = {}
            self._started = None
        elif self._share_at == math.inf:
            self._share_at = -math.inf  # a new share takes its first reading at once
        self.active = active
        self._cache.reconsider()

    def _changes_limits(self, control: Control, name: str) -> bool:
        """Return whether `Admission` has to apply a control to this function: a limit, or the pause of a value."""
        if control.name is not None:
            return control.name == name and (control.kind == "limit" or control.where is not None)
        if control.where is None:
            return False
        field, _text = control.where
        parameter = field.partition(".")[0]
        return self.terms.may_have_input(name, parameter)

    def _share_of(self, required: Collection[str]) -> float | None:
        """Return this build's share of such tasks, if it has one. A share that names the function goes first."""
        shares = [control for control in self.active if control.share and control.name in (None, *required)]
        for control in shares:
            if control.name is not None:
                return control.share
        return shares[0].share if shares else None

    def _earn_credit(self) -> None:
        """Credit this process with its part of the tasks that have started since the last reading."""
        started = Counter[str]()
        # The store counts how many tasks of each function have ever `arrived` in each state.
        for raw, (_, arrived) in self._tasks.store.tally().counts().items():
            if (tag := Tag.of(raw)).state == "running":
                started[tag.function] += arrived
        before = started if self._started is None else self._started
        self._started = started

        _host, own_build = self.terms.place
        offers = []  # the build and the capabilities of each process
        for node in self._nodes.nodes():
            # A paused process of another build would not take what this one leaves.
            if node.build == own_build or not self._is_stopped(node.host, node.build):
                capabilities = {name for agent in node.agents for name in agent.capabilities}
                offers.append((node.build, capabilities))

        has_more = False
        waiting = {self._cache.ready.required_by(lane) for lane in self._cache.heads.ready}
        for required in waiting | self._offered_functions():
            name = function_of(required)
            share = self._share_of(required)
            builds = [build for build, names in offers if required <= names]
            own_processes = builds.count(own_build)
            is_only_build = own_processes == len(builds)  # then nobody would take what it leaves
            old = self._credit.get(name, 0.0)
            if share is None or share == 1 or is_only_build:
                self._credit[name] = math.inf
            else:
                newly_started = max(0, started[name] - before[name])
                earned = share * newly_started / max(1, own_processes)
                saved = 0.0 if old == math.inf else old
                max_credit = 2 + 4 * earned
                self._credit[name] = min(saved + earned, max_credit)
            if old < 1 <= self._credit[name]:
                has_more = True

        self._share_at = self._clock.monotonic() + _SHARE_SEC
        if has_more:
            self._cache.reconsider()

    def _offered_functions(self) -> set[frozenset[str]]:
        """Return each function of the agents here, as the set of capabilities that its tasks require."""
        return {frozenset([name]) for name in self.terms.limits()}

    def _is_stopped(self, host: str, build: str | None) -> bool:
        """Return whether a pause keeps the processes of this host and build from starting any task."""
        now = self._clock.time()
        for control in self._stored:
            pauses_all = control.kind == "pause" and control.name is None and control.where is None
            if pauses_all and control.is_active(now) and _applies_at(control, host, build):
                return True
        return False

    @cached_property
    def _nodes(self) -> NodeDirectory:
        return NodeDirectory(self._tasks.store)


def has_value(record: TaskRecord, field: str, text: str, defaults: Mapping[str, Plain] | None = None) -> bool:
    """Return whether a task with its inputs has the value that a person has written as `text`."""
    inputs = {**defaults, **record.inputs} if defaults else record.inputs
    value = field_of(inputs, record.constraints, field)
    # The text may have several readings, such as the number 7 and the str "7".
    return value is not MISSING and any(same(value, reading) for reading in _possible_values(text))


def with_controls(limits: Limits, controls: Iterable[Control], defaults: Mapping[str, Plain]) -> Limits:
    """Return the limits of a function under its controls. A rule may be `only` for some values, or for all `but`."""
    rules: Limits = [dict(limit) for limit in limits]
    # Limits come before pauses, and a general control before one for a single value.
    ordered = sorted(controls, key=lambda control: (control.kind == "pause", control.where is not None))
    for control in ordered:
        per = control.per
        values: list[str] = []
        if control.where is not None:
            per, text = control.where
            values = [digest_of(reading) for reading in _possible_values(text)]

        numbers: dict[str, Any] = {}
        for kind in _KINDS:
            if (number := getattr(control, kind)) is not None:
                numbers[kind] = number
                _lift_limit(rules, kind, per, values)

        scope: dict[str, Any] = {"per": per} if per else {}
        if per and (default := field_of(defaults, {"limits": limits}, per)) is not MISSING:
            scope["default"] = default
        if values:
            scope["only"] = values
        rules.append((numbers or {"running": 0}) | scope)  # a pause is a limit of 0
    return [rule for rule in rules if not rule.keys().isdisjoint(_KINDS)]  # `_lift_limit` may have emptied some


def _lift_limit(rules: Limits, kind: str, per: str | None, values: list[str]) -> None:
    """Take the limit that a control replaces out of `rules`. With `values`, it stays for all but those.

    `kind` is one of `_KINDS`, `per` the parameter that the limit is for, and `values` are digests of its values.
    """
    general = [rule for rule in rules if rule.get("per") == per and "only" not in rule]
    for rule in general:
        if kind not in rule:
            continue
        number = rule.pop(kind)
        if values:
            for_others = {key: rule[key] for key in rule.keys() - _KINDS}
            for_others[kind] = number
            for_others["but"] = [*rule.get("but", ()), *values]
            rules.append(for_others)


def _applies_at(control: Control, host: str, build: str | None) -> bool:
    """Return whether a control is meant for the processes of this host and build."""
    return control.host in (None, host) and control.build in (None, build)
