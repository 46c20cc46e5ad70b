"""Random workflows and random edits of them, as source files, for test_workflow_deploys_property.py.

A program is a tree of statements, each with a label such as "s3". A statement that makes a call has a function of its
own, which reports to `world` under that label, however an edit renames the function.
"""

import copy
import itertools
from dataclasses import dataclass, field
from random import Random
from textwrap import indent

# {0} and {1} are the blocks inside. {at} tells the rounds of a restart and of a loop apart.
CALLS = {
    "call": 'results["{label}"] = await {call}(order, {at}, {given})',
    "batch": 'await asyncio.gather(*({call}(order, {at} + row, {given}) for row in "ab"))',
    "declined": "try:\n    await {call}(order, {at}, {given})\nexcept TaskFailed:\n{0}",  # this call always fails
    "unawaited": "{call}(order, {at}, {given})",
}
WAITS = {
    "receive": 'await receive("{label} " + {at})',
    "sleep": 'await sleep("{label} " + {at}, 2)',
    "timeout": 'try:\n    async with asyncio.timeout(2):\n        await receive("{label} " + {at})\n'
    "except TimeoutError:\n{0}",
}
TALKS = {
    "deal": 'results["{label}"] = await deal(f"partner {{order}} {label} " + {at})',
    "state": 'results["state"] = "{label} " + {at}\nawait set_state(results["state"])',
    "answer": 'results["asked {label} " + {at}] = str(await answer("{label} " + {at}, lambda word: word.upper()))',
    "naps": 'await asyncio.gather(nap("{label}", 2), nap("{label}", 1))',
}
BRANCHES = "async def {label}_left():\n{0}\nasync def {label}_right():\n{1}\n"
STRUCTURES = {
    "loop": "for lap in range(2):\n{0}",
    "if": "if order % 2:\n{0}\nelse:\n{1}",
    "finally": "try:\n{0}\nfinally:\n{1}",
    "gather": BRANCHES + "await asyncio.gather({label}_left(), {label}_right())",
    "group": BRANCHES + "async with asyncio.TaskGroup() as group:\n"
    "    group.create_task({label}_left())\n    group.create_task({label}_right())",
}
HABITS = {
    "long sleep": "await asyncio.sleep(60)",
    "long timeout": 'try:\n    await asyncio.wait_for(receive("{label} " + {at}), 60)\nexcept TimeoutError:\n{0}',
    "equal calls": 'await asyncio.gather(stamp("{label} left"), stamp("{label} right"))',
    "except": "try:\n{0}\nexcept TaskFailed:\n{1}\n    raise",
    "shield": "async def {label}_tidy():\n{1}\ntry:\n{0}\nfinally:\n    await asyncio.shield({label}_tidy())",
}
ONLY_IN_EDITS = {
    "helper": "await {label}(order, turn, {lap}, results)",
    "changed": 'if changed("{label}"):\n{0}',
    "raise": 'raise NameError("a typo")',
}
TEMPLATES = CALLS | WAITS | TALKS | STRUCTURES | HABITS | ONLY_IN_EDITS

HEAD = """\
import asyncio
from converge.app import App, TaskFailed, answer, changed, current_call, receive, restart, set_state, sleep
app = App(store)
"""
TALKING = """
@app.workflow
async def partner() -> str:
    return await receive("offer", str)

@app.step
async def close(partner_id: str, own_id: str, terms: str) -> None:
    world.close_deal(partner_id)

async def deal(partner_id):
    handle = partner.handle(partner_id)
    await handle.send("offer", partner_id)
    terms = f"{await handle} {handle.status().value}"
    await close(partner_id, current_call().task_id, terms)
    return terms

async def nap(name, seconds):
    await sleep(name, seconds)
"""
STAMPING = """
@app.step(harmless=True)
async def now() -> int:
    return world.tick()

@app.step(harmless=True)
async def write(name: str, time: int) -> None:
    pass

async def stamp(name):
    await write(name, await now())
"""
FUNCTION = """
@app.{kind}({options})
async def {function}(order: int, at: str, given: str | None) -> str:
    return await world.call("{label}", order, at, given)
"""
COMPENSATION = """
@app.step({options})
async def {function}(order: int, at: str, result: str | None) -> None:
    await world.compensate("{label}", order, at, result)
"""
AGENT = """
from converge.extensions.llm import LLMAgent
{function}_agent = app.add("{name}", LLMAgent, world.model(), tools=[world.tool("{label}")], concurrency=10)
def {function}(order, at, given):
    return {function}_agent.ask(f"{{order}} {{at}} {{given}}")
"""
HELPER = "\nasync def {label}(order, turn, lap, results):\n{0}\n"
WORKFLOW = """
@app.workflow(retries={retries}, backoff=0.2, on_restart="carry")
async def job(order: int, turn: int = 0) -> dict[str, str]:
    results = {{}}
{body}
    if turn < {restarts}:
        await restart(order, turn + 1)
    return results
"""


@dataclass
class Function:
    """A step, a task or an agent. The store knows it by its `name`, and the source by its `identifier`."""

    kind: str
    identifier: str
    name: str


@dataclass
class Statement:
    kind: str
    label: str
    blocks: list[list[Statement]] = field(default_factory=list)
    function: Function | None = None
    compensation: Function | None = None
    given: str | None = None  # the label of the call whose result is an argument of this one
    is_in_loop: bool = False
    is_concurrent: bool = False  # other calls may begin before it, although they are made later


@dataclass
class Program:
    body: list[Statement]
    retries: int
    restarts: int
    talks: bool
    has_habits: bool
    retired: list[Statement] = field(default_factory=list)  # an edit has removed them, but left their functions

    def statements(self):
        return [*walk(self.body)]

    def events(self, *kinds):
        """Return the names of the events that the statements of these kinds wait for, in the order of the program."""
        return [
            f"{statement.label} {turn}.{lap}"
            for turn in range(self.restarts + 1)
            for statement in walk(self.body)
            if statement.kind in kinds
            for lap in range(2 if statement.is_in_loop else 1)
        ]

    def source(self):
        definitions = map(_definitions_of, walk([*self.body, *self.retired]))
        options = {"retries": self.retries, "restarts": self.restarts}
        head = HEAD + TALKING if self.talks else HEAD
        head += STAMPING if self.has_habits else ""
        return "".join([head, *definitions, WORKFLOW.format(body=_block_source(self.body), **options)])


def walk(block):
    for statement in block:
        yield statement
        for inner in statement.blocks:
            yield from walk(inner)


def _block_source(block):
    return indent("\n".join(map(_statement_source, block)) or "pass", "    ")


def _statement_source(statement):
    function, lap = statement.function, "lap" if statement.is_in_loop else "0"
    return TEMPLATES[statement.kind].format(
        *map(_block_source, statement.blocks),
        label=statement.label,
        call=function and function.identifier + (".submit" if function.kind == "task" else ""),
        at=f'f"{{turn}}.{{{lap}}}"',
        lap=lap,
        given=statement.given and f'results.get("{statement.given}")',
    )


def _definitions_of(statement):
    function, undo, label = statement.function, statement.compensation, statement.label
    if statement.kind == "helper":
        return HELPER.format(_block_source(statement.blocks[0]), label=label)
    if function is None:
        return ""
    if function.kind == "agent":
        return AGENT.format(function=function.identifier, name=function.name, label=label)
    source, options = "", _name_option(function)
    if undo is not None:
        source = COMPENSATION.format(options=_name_option(undo), function=undo.identifier, label=label)
        options += f"compensate={undo.identifier}"
    return source + FUNCTION.format(kind=function.kind, options=options, function=function.identifier, label=label)


def _name_option(function):
    return "" if function.name == function.identifier else f'name="{function.name}", '


@dataclass
class Edit:
    kind: str
    program: Program  # after the edit
    behind: list[str]  # a task that lacks one of these events has not come to the edit
    breaks: str | None  # a task that has begun the call with this label cannot fit


EDITS = ["rename", "rename with name=", "add", "add unawaited", "add behind changed()", "remove", "reorder"]
EDITS += ["extract a helper", "raise"]
HARMLESS = {"rename with name=", "add behind changed()", "extract a helper"}


class Author:
    """Writes a program, and edits it. `functions` are the kinds of function to choose from."""

    def __init__(self, random: Random, functions, *, talks, has_habits):
        self._talks = talks
        self._has_habits = has_habits
        self._random, self._functions = random, functions
        self._labels = (f"s{number}" for number in itertools.count(1))
        self._compensated = []  # the labels of the calls whose results differ after a compensation

    def program(self):
        random = self._random
        body = self._block(random.randint(3, 5), depth=2, is_in_loop=False, is_concurrent=False)
        body.insert(random.randint(1, len(body) - 1), Statement("receive", next(self._labels)))
        return Program(
            body,
            retries=random.choice([0, 2]),
            restarts=int(random.random() < 0.25),
            talks=self._talks,
            has_habits=self._has_habits,
        )

    def _block(self, length, depth, **place):
        kinds = ["call"] * 7 + ["batch", "receive", "receive", "sleep"]
        kinds += [*TALKS, "deal", "state"] * 2 if self._talks else []
        kinds += ["declined", "timeout", "finally", *STRUCTURES] if depth else []
        if self._has_habits:
            kinds += [kind for kind in HABITS if depth or "{0}" not in HABITS[kind]] * 2
        kinds = [kind for kind in kinds if kind != "loop" or not place["is_in_loop"]]
        return [self._statement(self._random.choice(kinds), depth, **place) for _ in range(length)]

    def _statement(self, kind, depth=0, *, is_in_loop, is_concurrent):
        random, label = self._random, next(self._labels)
        statement = Statement(kind, label, is_in_loop=is_in_loop, is_concurrent=is_concurrent)
        if kind in CALLS:
            function = "task" if kind == "unawaited" else random.choice(self._functions)
            statement.function = Function(function, f"do_{label}", f"do_{label}")
            statement.is_concurrent |= kind in ("batch", "unawaited")
            if self._compensated and not is_concurrent and random.random() < 0.3:
                statement.given = random.choice(self._compensated)
            if function != "agent" and random.random() < 0.5:
                statement.compensation = Function("step", f"undo_{label}", f"undo_{label}")
                self._compensated += [label] if kind == "call" and not is_concurrent else []
        for mark in (mark for mark in ("{0}", "{1}") if mark in TEMPLATES[kind]):
            # A handler runs beside the branches that a failed `gather` has left.
            is_branch = kind in ("gather", "group") or (kind in ("finally", "except", "shield") and mark == "{1}")
            place = {"is_in_loop": is_in_loop or kind == "loop", "is_concurrent": is_concurrent or is_branch}
            statement.blocks.append(self._block(random.randint(1, 2), depth - 1, **place))
        return statement

    def edit(self, old, kind):
        """Return a copy of `old` with an edit of this kind at a random statement."""
        random, new = self._random, copy.deepcopy(old)
        blocks = [new.body, *(block for statement in walk(new.body) for block in statement.blocks)]
        places = [(block, index) for block in blocks for index in range(len(block))]
        if kind.startswith("rename"):
            places = [(block, index) for block, index in places if block[index].function] or places
        elif kind == "reorder":
            places = [(block, index) for block, index in places if index + 1 < len(block)]
        block, index = random.choice(places)
        target = block[index]
        earlier = itertools.takewhile(lambda statement: target not in walk([statement]), new.body)
        behind = [f"{statement.label} 0.0" for statement in earlier if statement.kind == "receive"]
        breaks = target.label if target.function and kind not in HARMLESS else None
        place = {"is_in_loop": target.is_in_loop, "is_concurrent": target.is_concurrent}
        match kind:
            case "rename" | "rename with name=" if target.function:
                function = random.choice([target.function, target.compensation or target.function])
                function.identifier += "_renamed"
                function.name = function.identifier if kind == "rename" else function.name
            case "add":
                block.insert(index, self._statement(random.choice(["call", "call", "sleep"]), **place))
            case "add unawaited":
                block.insert(index, self._statement("unawaited", **place))
            case "add behind changed()":
                added = self._statement(random.choice(["call", "call", "unawaited"]), **place)
                block.insert(index + random.randint(0, 1), Statement("changed", next(self._labels), [[added]]))
            case "remove":
                del block[index]
                new.retired += [target] if random.random() < 0.5 else []
            case "reorder":
                breaks = None if block[index + 1].kind == "long sleep" else breaks  # that is no call
                block[index : index + 2] = block[index + 1], target
            case "extract a helper":
                end = random.randint(index + 1, len(block))
                block[index:end] = [Statement("helper", next(self._labels), [block[index:end]], **place)]
            case "raise":
                block.insert(index, Statement("raise", next(self._labels)))
        return Edit(kind, new, behind, breaks)
