"""Writes a program of many small parts, and a second version in which each part is changed or only refactored.

A part is an agent or a workflow with one *setting*, a number that can reach its use in many forms. Texts in braces are
filled in: `{n}` is the number of the part, and `{v}` its setting.
"""

import re
from random import Random
from textwrap import dedent, indent
from typing import NamedTuple

HEAD = """
import contextlib, dataclasses, enum, functools, os, re, sys, types
from datetime import timedelta

import settings
from converge.app import App, answer, receive, sleep, tool
from converge.extensions.llm import Blocked, LLMAgent, Reply, ScriptedProvider, ToolCall

app = App("sqlite:shop.db")
HERE = os.path.dirname(os.path.abspath(__file__))
starts = []


def model(name, **arguments):
    def reply(messages):
        is_asked = name and messages[-1].role == "user"
        return Reply("", (ToolCall("1", name, arguments),)) if is_asked else "Fine."

    return ScriptedProvider(reply)


def logged(function):
    @functools.wraps(function)
    def wrapper(*arguments, **keywords):
        return function(*arguments, **keywords)

    return wrapper


@app.step
async def work(what: str) -> None: ...


async def main():
    import asyncio
    from converge.coordination.approvals import Approvals

    handles = [await start().stored() for start in starts]
    ended = asyncio.gather(*handles)
    for handle in handles:
        with contextlib.suppress(ValueError):  # it has ended
            await handle.send("confirm", True)
    approvals = Approvals(app.tasks.store)
    while not ended.done():
        for request in approvals.waiting():
            approvals.approve(request.id, by="carol")
        await asyncio.sleep(0.05)
    await ended
"""
TAIL = """
if __name__ == "__main__":
    app.run(main())
"""

# What stands before a hook, and the expression by which that hook reads the setting.
READS = {
    "literal": ("", "{v}"),
    "constant": ("LIMIT_{n} = {v}", "LIMIT_{n}"),
    "dict": ("TABLE_{n} = dict(gold=[1, {v}], process=os.getpid())", 'TABLE_{n}["gold"][1]'),
    "set": ('WORDS_{n} = frozenset(["a", "b", "c", "word {v}"])', "len(WORDS_{n})"),
    "pattern": ('PATTERN_{n} = re.compile("x{v}")', "len(PATTERN_{n}.pattern)"),
    "duration": ("PERIOD_{n} = timedelta(days={v})", "PERIOD_{n}.days"),
    "member": ("class Tier_{n}(enum.Enum):\n    GOLD = {v}", "Tier_{n}.GOLD.value"),
    "helper": ("def limit_{n}(more=0):\n    return limit_{n}(more - 1) if more else {v}", "limit_{n}()"),
    "default": ("def limit_{n}(euros={v}):\n    return euros", "limit_{n}()"),
    "cached": ("@functools.cache\ndef limit_{n}():\n    return {v}", "limit_{n}()"),
    "tool": ("@tool\ndef limit_{n}() -> int:\n    return {v}", "limit_{n}()"),
    "lambdas": ("other_{n}, limit_{n} = (lambda: 0), (lambda: {v})", "limit_{n}()"),
    "module": ("", "settings.LIMIT_{n}"),
    "namespace": ("config_{n} = types.SimpleNamespace(limit={v}, process=os.getpid())", "config_{n}.limit"),
    "class": ("class Rules_{n}:\n    def limit(self):\n        return {v}", "Rules_{n}().limit()"),
    "property": (
        """
        @dataclasses.dataclass
        class Config_{n}:
            euros: int
            process: int

            @property
            def limit(self):
                return self.euros

        config_{n} = Config_{n}({v}, os.getpid())
        """,
        "config_{n}.limit",
    ),
}
# Each makes `hook_{n}` of the statements in `{body}`.
HOOK_FORMS = {
    "function": "def hook_{n}({parameter}):\n{body}",
    "coroutine": "async def hook_{n}({parameter}):\n{body}",
    "decorated": "@logged\ndef hook_{n}({parameter}):\n{body}",
    "partial": "def whole_{n}({parameter}, tone):\n{body}\nhook_{n} = functools.partial(whole_{n}, tone='kind')",
    "closure": "def inner_{n}({parameter}):\n{body}\nhook_{n} = (lambda f: lambda question: f(question))(inner_{n})",
    "method": "class Desk_{n}:\n  def hook(self, {parameter}):\n{body}\nhook_{n} = Desk_{n}().hook",
    "object": "class Desk_{n}:\n  def __call__(self, {parameter}):\n{body}\nhook_{n} = Desk_{n}()",
}
BODY = """
seen_{n}.append(HERE)
amount_{n} = {read}
if amount_{n} < 0:
    raise Blocked(f"at most {amount_{n}:>3} euros")
return {result}
"""
HOOKS = {
    "instructions": ('["Help.", hook_{n}]', 'f"Refund {amount_{n}}."'),
    "check_question": ('"Help.", check_question=hook_{n}', "None"),
    "check_answer": ('"Help.", check_answer=hook_{n}', "None"),
}

# The body of a workflow: as recorded, then in other words, and then changed.
WAITS = [
    ['await sleep("pause", 0.01)', 'await sleep("pause", timedelta(milliseconds=10))', 'await sleep("pause", 10)'],
    ['await sleep("pause", 0.01)', 'for _ in "x":\n    await sleep("pause", 0.01)', "pass"],
    ["pass", "...", 'await sleep("pause", 60)'],
    [
        'await sleep("pause", 0.01)\nawait work("mail")',
        'await sleep("pause", 1 / 100)\nawait work(what="mail")',
        'await work("mail")\nawait sleep("pause", 0.01)',
    ],
    [f'await receive("confirm", timeout={timeout})' for timeout in ("timedelta(days=3)", "259_200", "3")],
    [f'await receive("confirm"{timeout})' for timeout in ("", ", timeout=None", ", timeout=600")],
    [f'await receive("confirm"{timeout})' for timeout in (", timeout=600", ", timeout=600.0", "")],
    [
        f'try:\n    await answer("status", lambda: 1, timeout={timeout})\nexcept TimeoutError:\n    pass'
        for timeout in ("0.01", "0.010", "0.02")
    ],
]
# The further parameters of a function, and the further arguments of its call: as recorded, equal, and changed.
DEFAULTS = [
    [("notify: bool = True", ""), ("notify: bool = True", "notify=True"), ("notify: bool = False", "")],
    [("notify: bool = True", "notify=True"), ("notify: bool = True", ""), ("notify: bool = False", "")],
    [("notify: bool = True", ""), ("notify: bool = False", "notify=True"), ("notify: bool = True", "notify=False")],
    [("euros: float = 20", ""), ("euros: float = 20.0, note: str = ''", ""), ("euros: float = 90, note: str = ''", "")],
    [("euros: float", "euros=20"), ("euros: float", "euros=20.0"), ("euros: float", "euros=20.5")],
    [("euros: float", "euros=20.0"), ("euros: float = 20", ""), ("euros: float = 2", "")],
]
CALLERS = {
    "step": ("@app.step", "await pay_{n}({arguments})"),
    "keyed step": ("@app.step", 'await pay_{n}.options(key="once")({arguments})'),
    "approved step": ("@app.step(approval=True)", "await pay_{n}({arguments})"),
    "subtask": ("@app.task", "await pay_{n}.submit({arguments})"),
    "tool": ("@tool", None),
    "approved tool": ("@tool(approval=True)", None),
}
RECORDED, REFACTORED, CHANGED = range(3)


class Part(NamedTuple):
    """`versions` are the source of a part as `RECORDED`, `REFACTORED` and `CHANGED`."""

    label: str
    versions: list
    verdict_if_changed: str


def fill(template, **values):
    for name, value in values.items():
        template = template.replace(f"{{{name}}}", str(value))
    return template


def agent(provider, options):
    return f'starts.append(lambda a=app.add("part_{{n}}", LLMAgent, {provider}, {options}): a.submit("part_{{n}}"))'


def workflow(body):
    return f"@app.workflow\nasync def part_{{n}}() -> None:\n{indent(body, '    ')}\nstarts.append(part_{{n}}.submit)"


def hook_part(chance, read):
    hook = chance.choice([*HOOKS])
    form = chance.choice([*HOOK_FORMS])
    before, expression = READS[read]
    options, result = HOOKS[hook]
    body = indent(fill(BODY, read=expression, result=result).strip(), "    ")
    function = fill(HOOK_FORMS[form], parameter="question", body=body)
    source = "\n".join(["seen_{n} = []", dedent(before), function, agent("model(None)", options)])
    versions = [fill(source, v=20), refactor(chance, fill(source, v=20)), fill(source, v=90)]
    return Part(f"{hook} as a {form} that reads a {read}", versions, "skipped")


def refactor(chance, source):
    """Return the source of a hook in other words."""
    edits = [
        lambda text: re.sub(r"(?m)^( +)(amount_\{n\} = )", r"\1# the limit\n\n\1\2", text),
        lambda text: re.sub(r"(?m)^( +)(seen_\{n\}\.)", r'\1"""Say what is allowed."""\n\1\2', text),
        lambda text: text.replace("amount_{n} = ", "amount_{n}: int = "),
        lambda text: text.replace("amount_", "euros_"),
        lambda text: text.replace("hook_", "renamed_").replace("limit_", "most_"),
        lambda text: text.replace("if amount_{n} < 0:", "if (\n amount_{n}\n < 0):"),
        lambda text: "LEAST_{n} = 0\n" + text.replace("< 0", "< LEAST_{n}"),
    ]
    for edit in chance.sample(edits, 3):
        source = edit(source)
    return source


def default_part(chance, signatures):
    caller = chance.choice([*CALLERS])
    decorator, call = CALLERS[caller]
    versions = []
    for number, (parameters, arguments) in enumerate(signatures):
        function = f'{decorator}\nasync def pay_{{n}}({parameters}) -> None:\n    """Pay."""\n'
        by_model = agent(f'model("pay_{{n}}", {arguments})', f'"Prompt {number}", tools=[pay_{{n}}]')
        versions.append(function + (by_model if call is None else workflow(fill(call, arguments=arguments))))
    return Part(f"{caller}: {signatures}", versions, "calls")


def generate(seed):
    chance = Random(seed)
    hooks = [hook_part(chance, read) for read in READS]
    waits = [Part(str(bodies), [*map(workflow, bodies)], "calls") for bodies in WAITS]
    return hooks + waits + [default_part(chance, signatures) for signatures in DEFAULTS * 2]


def write_program(folder, parts, versions, seed):
    """Write each part in its version. The parts stand in another order for each seed, so that all lines move."""
    sources = [fill(part.versions[versions[number]], n=number) for number, part in enumerate(parts)]
    Random(seed).shuffle(sources)
    limits = [f"LIMIT_{number} = {90 if version == CHANGED else 20}" for number, version in enumerate(versions)]
    folder.mkdir()
    (folder / "settings.py").write_text("\n".join(limits))
    (folder / "shop.py").write_text("\n\n".join([HEAD, *sources, TAIL]))
    return folder / "shop.py"
