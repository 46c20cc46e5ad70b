"""Generated workflows whose path depends on races, the world that they act on, and the oracle that compares the two.

A workflow stores the receipt of each effect in `path`, under the effect's label, and returns `path`.
"""

import asyncio
import math
import random
import time
from collections import defaultdict
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass, field
from typing import NamedTuple

from converge.core.tools import current_call

LEAVES = ["step", "pause", "sleep", "twice", "model", "subtask", "large", "event", "caught", "tries", "escape"]
BRANCHES = ["sequence", "gather", "group", "race", "timeout", "cleanup"]
OPTIONS = ["changed", "defaults", "restart", "cancel", "deploy", "stop", "flag", "io"]
HABITS = ["long_sleep", "long_timeout", "equal_calls", "shielded"]
FEATURES = frozenset([*LEAVES, *BRANCHES, *OPTIONS, *HABITS]) - {"step"}
NEW, BOTH = (1,), (0, 1)  # the versions of the source that have a line
EVENT_SEC = 1.0  # how long a workflow waits for an event
LONG_SEC = 60
TRIES = 3

HEAD = """\
# The test gives this module its `store` and its `world`.
import asyncio
import random
from dataclasses import dataclass

from converge.app import {names}

app = App(store)
"""
STEP = """
@app.step
async def {name}(label: str{parameter}) -> str:
    return await world.act(label)
"""
DEFINITIONS = {
    "pack": """
@dataclass
class Item:
    label: str{field}


@app.step
async def pack(item: Item) -> Item:
    return Item(await world.act(item.label))
""",
    "fetch": """
@app.task
async def fetch(label: str, size: int{parameter}) -> str:
    return (await world.act(label)).ljust(size)
""",
    "insist": f"""
@app.step(retries={TRIES - 1}, backoff=0.1, timeout=0.5)
async def insist(label: str{{parameter}}) -> str:
    return await world.act(label)
""",
}


@dataclass
class Effect:
    """How the world treats the calls with one label, and what the oracle expects of them."""

    may_be_unreported: bool = False  # it can be cancelled in flight
    may_follow_cancel: bool = False
    keys: int = 1  # how many times the workflow asks for it
    failures: float = 0  # so many calls fail first
    hangs: bool = False  # in place of raising


class Place(NamedTuple):
    """What the surrounding code allows."""

    depth: int
    is_cancellable: bool = False  # by the workflow itself
    may_fail: bool = True
    may_clean_up: bool = True

    def inside(self, **changes):
        return self._replace(depth=self.depth - 1, **changes)


class Workflow:
    """The source of a random workflow before and after a deploy, and what the oracle has to know about it."""

    def __init__(self, random, features):
        self.effects = {}  # by label
        self.choices = []  # pairs of labels that exclude each other
        self.events = {}  # name: (seconds from the start of the wait to the send, label if in time, label if late)
        self.cleanups = []  # (label, whether it is in a `finally`)
        self.gates = []  # (label before, gated label, label after)
        self.tries = []  # (label, fallback)
        self.timers = []  # (label that follows a long timer, seconds after its start by which that has to be called)
        self.deploys = "deploy" in features and random.random() < 0.5
        self.cancels = "cancel" in features and random.random() < 0.25
        # A value that is read outside a step changes with each worker. Then a refusal is right too.
        self.reads_flag = "flag" in features and not self.deploys and not self.cancels and random.random() < 0.15
        self._random = random
        self._features = features
        self._adds_gates = "changed" in features and self.deploys and random.random() < 0.6
        self._adds_defaults = "defaults" in features and random.random() < 0.4
        self._lines = []  # (versions, text)
        self._indent = 1
        self._names = 0
        self._write_body()

    def source(self, version):
        body = "\n".join(text for versions, text in self._lines if version in versions)
        has_defaults = version and self._adds_defaults
        added = {"parameter": ", rush: bool = False", "field": "\n    weight: int = 1"}
        added = added if has_defaults else dict.fromkeys(added, "")
        names = ["App", "TaskFailed", *(name for name in ("changed", "receive", "restart") if f"{name}(" in body)]
        parts = [HEAD.format(names=", ".join([*names, "sleep"]))]
        steps = ["buy", "accept", "decline", "reserve", "release", "fee"]
        used = [name for name in [*steps, *DEFINITIONS] if f"{name}(" in body or f"{name}." in body]
        parts += [DEFINITIONS.get(name, STEP).format(name=name, **added) for name in used]
        parts.append(
            "\n@app.workflow(retries=30, backoff=0)\n"
            f"async def order(path: dict[str, str], month: int = 0{added['parameter']}) -> dict[str, str]:\n{body}\n"
        )
        return "\n".join(parts) + ("# Deployed again.\n" if version else "")

    # -- writing lines

    def _write(self, text, versions=BOTH):
        self._lines.append((versions, "    " * self._indent + text))

    @contextmanager
    def _block(self, head, versions=BOTH):
        self._write(head, versions)
        self._indent += 1
        yield
        self._indent -= 1

    def _name(self, stem):
        self._names += 1
        return f"{stem}{self._names}"

    def _label(self, place, stem, **traits):
        label = self._name(stem)
        self.effects[label] = Effect(**{"may_be_unreported": place.is_cancellable, **traits})
        return label

    def _call(self, place, step="buy", versions=BOTH, **traits):
        label = self._label(place, step, **traits)
        self._write(f'path["{label}"] = await {step}("{label}")', versions)
        return label

    def _choose(self, place, condition):
        with self._block(f"if {condition}:"):
            first = self._call(place, "accept")
        with self._block("else:"):
            second = self._call(place, "decline")
        self.choices.append((first, second))
        return first, second

    def _function(self, place, last_line=None, *, only_reads=False):
        name = self._name("branch")
        with self._block(f"async def {name}():"):
            self._write("await world.read()") if only_reads else self._statement(place)
            if last_line:
                self._write(last_line.format(name=name))
        return name

    # -- statements

    def _write_body(self):
        place = Place(depth=2)
        first = self._cleanup if self.cancels and "cleanup" in self._features else self._statement
        if "restart" in self._features and self._random.random() < 0.15:
            label = self._label(place, "bill", keys=2)
            self._write(f'path[f"{label} {{month}}"] = await buy("{label}")')
            with self._block("if month == 0:"):
                self._statement(place.inside())
                self._write("await restart(path, month + 1)")
        first(place)
        if self._random.random() < 0.4:
            self._statement(place.inside())
        if "escape" in self._features and self._random.random() < 0.3:  # the retry replays all that came before
            self._escape(place)
        self._write('await sleep("cool off", 1.5)')
        self._write("return path")

    def _statement(self, place):
        if self._adds_gates and self._random.random() < 0.4:
            self._changed(place)
        if self.reads_flag and self._random.random() < 0.5:
            self._choose(place, "world.worker % 2")
        kinds = ["step", *LEAVES, "event", "caught", *HABITS * 2]
        if place.depth == 2 or (place.depth == 1 and self._random.random() < 0.45):
            kinds = [*BRANCHES, "race", "race", "timeout"]
        barred = {"escape": not place.may_fail, "cleanup": not place.may_clean_up, "shielded": place.is_cancellable}
        kinds = [kind for kind in kinds if (kind in self._features or kind == "step") and not barred.get(kind)]
        getattr(self, f"_{self._random.choice(kinds or ['step'])}")(place)

    def _step(self, place):
        self._call(place)

    def _pause(self, place):
        self._write("await asyncio.sleep(random.uniform(0, 0.3))")
        if self._random.random() < 0.7:
            self._call(place)

    def _sleep(self, _place):
        self._write(f'await sleep("{self._name("nap")}", {self._random.choice([0.1, 0.2, 0.4, 1.5])})')

    def _twice(self, place):
        label = self._label(place, "buy", keys=2)
        for number in range(2):
            self._write(f'path["{label} {number}"] = await buy("{label}")')

    def _long_sleep(self, place):
        label = self._label(place, "buy")
        self._write(f'world.note("before {label}")')
        self._write(self._random.choice(["await {}", "await asyncio.gather({})"]).format(f"asyncio.sleep({LONG_SEC})"))
        self._write(f'path["{label}"] = await buy("{label}")')
        self.timers.append((label, 1.5 * LONG_SEC))

    def _long_timeout(self, place):
        label = self._label(place, "decline")
        self._write(f'world.note("before {label}")')
        with self._block("try:"):
            self._write(f'await asyncio.wait_for(receive("never {label}"), {LONG_SEC})')
        with self._block("except TimeoutError:"):
            self._write(f'path["{label}"] = await decline("{label}")')
        self.timers.append((label, math.inf))  # a retry starts it anew

    def _equal_calls(self, place):
        label = self._label(place, "buy", keys=2)
        with self._block(f"async def both_{label}(number):"):
            self._write("await asyncio.sleep(random.uniform(0, 0.3))")
            self._write(f'path[f"{label} {{number}}"] = await buy("{label}")')
        self._write(f"await asyncio.gather(both_{label}(0), both_{label}(1))")

    def _shielded(self, place):
        name = self._name("handler")
        with self._block(f"async def {name}():"):
            fallback = self._call(place, "decline", may_follow_cancel=True)
        with self._block("try:"):
            label = self._failing(place)
        with self._block("except TaskFailed:"):
            self._write(f"await asyncio.shield({name}())")
        self.choices.append((label, fallback))

    def _model(self, place):
        label = self._label(place, "pack")
        self._write(f'path["{label}"] = (await pack(Item("{label}"))).label')

    def _subtask(self, place, size=1, **traits):
        label = self._label(place, "fetch", may_follow_cancel=True, **traits)
        self._write(f'path["{label}"] = (await fetch.submit("{label}", {size})).strip()')
        return label

    def _large(self, place):
        self._subtask(place, 20_000)

    def _failing(self, place):
        """Write a call that would succeed if it were made again."""
        if "subtask" in self._features and self._random.random() < 0.25:
            return self._subtask(place, failures=1)
        return self._call(place, failures=1)

    def _escape(self, place):
        self._failing(place)

    def _caught(self, place):
        style = self._random.choice(["except", "gather", "queue"])
        if style == "except":
            with self._block("try:"):
                label = self._failing(place)
            with self._block("except TaskFailed:"):
                fallback = self._call(place, "decline")
        elif style == "gather":
            label = self._label(place, "buy", failures=1)
            self._write(f'({label},) = await asyncio.gather(buy("{label}"), return_exceptions=True)')
            with self._block(f"if isinstance({label}, TaskFailed):"):
                fallback = self._call(place, "decline")
            with self._block("else:"):
                self._write(f'path["{label}"] = {label}')
        else:
            queue = self._name("errors")
            self._write(f"{queue} = asyncio.Queue()")
            with self._block(f"async def fill_{queue}():"):
                with self._block("try:"):
                    label = self._failing(place)
                with self._block("except TaskFailed as error:"):
                    self._write(f"{queue}.put_nowait(error)")
                with self._block("else:"):
                    self._write(f"{queue}.put_nowait(None)")
            with self._block(f"async def handle_{queue}():"), self._block(f"if await {queue}.get():"):
                fallback = self._call(place, "decline")
            self._write(f"await asyncio.gather(fill_{queue}(), handle_{queue}())")
        self.choices.append((label, fallback))

    def _tries(self, place):
        failures = self._random.choice([1, TRIES - 1, math.inf])
        with self._block("try:"):
            label = self._call(place, "insist", failures=failures, hangs=self._random.random() < 0.3)
        with self._block("except TaskFailed:"):
            fallback = self._call(place, "decline")
        self.choices.append((label, fallback))
        self.tries.append((label, fallback))

    def _event(self, place):
        name = self._name("paid")
        self._write(f'world.note("{name}")')
        if self._random.random() < 0.5:
            with self._block("try:"):
                self._write(f'{name} = await receive("{name}", bool, timeout={EVENT_SEC})')
            with self._block("except TimeoutError:"):
                self._write(f"{name} = False")
        else:
            waits = [f'receive("{name}", bool)', f'sleep("not {name}", {EVENT_SEC})']
            order = self._random.sample(range(2), 2)
            jobs = self._name("waits")
            self._write(f"{jobs} = [{', '.join(f'asyncio.ensure_future({waits[each]})' for each in order)}]")
            with self._block("try:"):
                self._write(f"done, _ = await asyncio.wait({jobs}, return_when=asyncio.FIRST_COMPLETED)")
            with self._block("finally:"):
                self._cancel(jobs)
            self._write(f"{name} = {jobs}[{order.index(0)}] in done")
        delay = self._random.choice([-math.inf, 0.2, 0.7, 0.7, EVENT_SEC, 2.2, 2.2, math.inf])
        self.events[name] = delay, *self._choose(place, name)

    def _sequence(self, place):
        for _ in range(2):
            self._statement(place.inside())

    def _siblings(self, place):
        # A failure cancels its siblings, and their cleanup would then run without a cancel of the task.
        barred = "may_fail" if place.may_clean_up and self._random.random() < 0.3 else "may_clean_up"
        return [self._function(place.inside(**{barred: False})) for _ in range(2)]

    def _gather(self, place):
        self._write(f"await asyncio.gather({', '.join(f'{name}()' for name in self._siblings(place))})")

    def _group(self, place):
        names = self._siblings(place)
        with self._block("async with asyncio.TaskGroup() as group:"):
            for name in names:
                self._write(f"group.create_task({name}())")

    def _cancel(self, jobs):
        with self._block(f"for job in {jobs}:"):
            self._write("job.cancel()")

    def _race(self, place):
        style = self._random.choice(["wait", "as_completed", "queue"])
        self._contest(place, style, 2)

    def _contest(self, place, style, count):
        """Start branches, choose an effect by how they end, and then cancel or await the rest."""
        cancels = self._random.random() < 0.5
        inner = place.inside(is_cancellable=place.is_cancellable or cancels, may_fail=False, may_clean_up=False)
        jobs = self._name("jobs")
        if style == "queue":
            self._write(f"ended_{jobs} = asyncio.Queue()")
        last_line = {"queue": f'ended_{jobs}.put_nowait("{{name}}")', "as_completed": 'return "{name}"'}.get(style)
        # Only the end of a branch shows when its own I/O is over, and a queue can be filled before that.
        reads = [style != "queue" and "io" in self._features and self._random.random() < 0.15 for _ in range(count)]
        names = [self._function(inner, last_line, only_reads=each) for each in reads]

        def write(starter):
            self._write(f"{jobs} = [{', '.join(f'{starter}.create_task({name}())' for name in names)}]")
            if style == "queue":
                self._write(f"first = await ended_{jobs}.get()")
            elif style == "as_completed":
                self._write(f"first = await next(iter(asyncio.as_completed({jobs})))")
            else:
                until = "return_when=asyncio.FIRST_COMPLETED" if style == "wait" else f"timeout={self._limit()}"
                self._write(f"done, _ = await asyncio.wait({jobs}, {until})")
            if cancels:
                self._cancel(jobs)
            self._choose(place, f'first == "{names[0]}"' if last_line else f"{jobs}[0] in done")

        if place.is_cancellable or self._random.random() < 0.3:
            with self._block("async with asyncio.TaskGroup() as group:"):
                write("group")
        else:
            write("asyncio")
            if not cancels:
                self._write(f"await asyncio.gather(*{jobs})")

    def _limit(self):
        return self._random.choice([0.1, 0.2, 0.4])

    def _timeout(self, place):
        style = self._random.choice(["timed wait", "wait_for", "timeout"])
        if style == "timed wait":
            self._contest(place, style, 1)
            return
        inner = place.inside(is_cancellable=True, may_fail=False, may_clean_up=False)
        name = self._function(inner) if style == "wait_for" else None
        with self._block("try:"):
            if name:
                self._write(f"await asyncio.wait_for({name}(), {self._limit()})")
            else:
                with self._block(f"async with asyncio.timeout({self._limit()}):"):
                    self._statement(inner)
        with self._block("except TimeoutError:"):
            late = self._call(place, "decline")
        with self._block("else:"):
            self.choices.append((self._call(place, "accept"), late))

    def _cleanup(self, place):
        label, is_finally = self._label(place, "release", may_follow_cancel=True), self._random.random() < 0.5
        with self._block("try:"):
            self._call(place, "reserve")
            self._write(f'world.note("before {label}")')
            self._statement(place.inside(may_fail=False))
            if self._random.random() < 0.5:  # so that a cancel can find the task parked
                self._write(f'await sleep("{self._name("hold")}", 2)')
            self._write(f'world.note("no need for {label}")')
        with self._block("finally:" if is_finally else "except asyncio.CancelledError:"):
            self._write(f'path["{label}"] = await release("{label}")')
            if not is_finally:
                self._write("raise")
        self.cleanups.append((label, is_finally))

    # -- what a deploy changes

    def _changed(self, place):
        before = self._call(place)
        with self._block(f'if changed("{self._name("change")}"):', NEW):
            gated = self._call(place, "fee", NEW)
        after = self._call(place)
        self._write(f'world.note("after {after}")')
        self.gates.append((before, gated, after))


class Record(NamedTuple):
    """A call, or a line that a workflow has passed. `worker` counts the starts of the worker, from 0."""

    at: float
    worker: int
    label: str
    key: str = ""
    outcome: str = "passed"  # or done, failed


@dataclass
class World:
    """The services that a workflow calls, and what the test has done to it. Like a bank, it acts once for each key."""

    workflow: Workflow
    records: list[Record] = field(default_factory=list)
    receipts: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))  # by label
    reached: dict[str, asyncio.Event] = field(default_factory=lambda: defaultdict(asyncio.Event))  # by note
    sent_at: dict[str, float] = field(default_factory=dict)  # by event
    started_at: list[float] = field(default_factory=list)  # by worker
    ended_at: list[float] = field(default_factory=list)  # by worker
    cancelled_at: float = math.inf

    def find(self, label, outcome=None):
        return [each for each in self.records if each.label == label and outcome in (None, each.outcome)]


@dataclass
class Connection:
    """The world as one worker sees it. Nothing that the worker does after its crash arrives."""

    world: World
    worker: int
    is_open: bool = True

    def note(self, text):
        if self.is_open:
            self.world.records.append(Record(time.monotonic(), self.worker, text))
            self.world.reached[text].set()

    async def act(self, label):
        effect = self.world.workflow.effects[label]
        fails = len(self.world.find(label, "failed")) < effect.failures
        receipt = f"{label} {await self._arrive(label, 'failed' if fails else 'done')}"
        if not fails and receipt not in self.world.receipts[label]:
            self.world.receipts[label].append(receipt)
        await asyncio.sleep(5 if fails and effect.hangs else random.uniform(0, 0.3))
        if fails:
            raise OSError(f"{label} is not available")
        return receipt

    async def read(self):
        """Wait as for a socket, with a timer that the workflow does not know of."""
        loop = asyncio.get_running_loop()
        answer = loop.create_future()
        loop.call_later(random.uniform(0, 0.5), lambda: answer.done() or answer.set_result(None), context=Context())
        await answer

    async def _arrive(self, label, outcome):
        if not self.is_open:
            await asyncio.Future()
        key = current_call().once_key
        self.world.records.append(Record(time.monotonic(), self.worker, label, key, outcome))
        return key


def faults(world, path):
    """Yield each way in which the world differs from `path`, which is None for a task that was cancelled."""
    for check in (_check_keys, _check_choices, _check_events, _check_timers, _check_cleanups, _check_gates):
        yield from check(world)
    if path is not None:
        yield from _check_path(world, path)


def _check_keys(world):
    owners = {}
    for label, effect in world.workflow.effects.items():
        keys = {each.key for each in world.find(label)}
        if len(keys) > effect.keys:
            yield f"paid twice: {label} has {len(keys)} keys"
        for key in keys:
            if owners.setdefault(key, label) != label:
                yield f"shared key: {label} and {owners[key]}"


def _check_choices(world):
    for first, second in world.workflow.choices:
        if world.receipts[first] and world.receipts[second]:
            yield f"both paths: {first} and {second}"
    for label, fallback in world.workflow.tries:
        count = len(world.find(label, "failed"))
        if world.receipts[fallback] and count < TRIES:
            yield f"too few tries: {label} had {count}"
        # Each interruption can repeat the try in flight. So can a failure of a sibling, or the workflow's own cancel.
        others = sum(each.outcome == "failed" and each.label != label for each in world.records)
        if count > TRIES + len(world.ended_at) + others:
            yield f"too many tries: {label} had {count}"


def _check_events(world):
    for name, (_, in_time, late) in world.workflow.events.items():
        if not (notes := world.find(name)):
            continue
        began, sent_at = notes[0].at, world.sent_at.get(name, math.inf)
        if world.receipts[late] and sent_at < began + EVENT_SEC - 0.25:
            yield f"wrong winner: {name} was sent in time"
        # A wait counts from when it is stored. That is sure to be soon only if the first worker has lived on.
        is_stored = notes[0].worker == 0 and min(world.ended_at, default=math.inf) > began + 0.1
        if world.receipts[in_time] and (sent_at == math.inf or (is_stored and sent_at > began + EVENT_SEC + 1)):
            yield f"wrong winner: {name} was sent too late"


def _check_timers(world):
    for label, latest_sec in world.workflow.timers:
        if calls := world.find(label):
            seconds = calls[0].at - world.find(f"before {label}")[0].at
            if not LONG_SEC - 0.1 < seconds < latest_sec:
                yield f"wrong time: {label} came after {seconds:.0f} s"


def _check_cleanups(world):
    for label, is_finally in world.workflow.cleanups:
        entered, left = world.find(f"before {label}"), world.find(f"no need for {label}")
        due_at = min(world.cancelled_at, left[0].at if left and is_finally else math.inf)
        if any(each.at < due_at for each in world.find(label)):
            yield f"needless cleanup: {label}"
        is_due = entered and entered[0].at < world.cancelled_at < math.inf and (is_finally or not left)
        if is_due and not world.receipts[label]:
            yield f"no cleanup: {label}"
    # A live worker needs a moment to learn of a cancel.
    for label, effect in world.workflow.effects.items():
        first = next(iter(world.find(label)), None)
        is_late = first and (first.at > world.cancelled_at + 2 or world.started_at[first.worker] > world.cancelled_at)
        if is_late and not effect.may_follow_cancel:
            yield f"effect after the cancel: {label}"


def _check_gates(world):
    for before, gated, after in world.workflow.gates:
        if world.receipts[gated] and any(each.worker == 0 for each in world.find(f"after {after}")):
            yield f"wrong gate: {gated} ran where the old code had passed"
        is_new_ground = all(each.worker > 0 for each in world.find(before))
        if is_new_ground and world.receipts[after] and not world.receipts[gated]:
            yield f"wrong gate: {gated} did not run where the old code had never been"


def _check_path(world, path):
    reported = defaultdict(list)
    for entry, receipt in path.items():
        label = entry.split()[0]
        if receipt not in world.receipts[label] or receipt in reported[label]:
            yield f"wrong result: {entry} got {receipt!r}"
        reported[label].append(receipt)
    for label, effect in world.workflow.effects.items():
        if len(reported[label]) < len(world.receipts[label]) and not effect.may_be_unreported:
            yield f"other path: {label} happened, but is not reported"
