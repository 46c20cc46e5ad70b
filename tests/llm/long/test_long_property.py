"""Generated jobs with results of any size, small contexts and crashes. Some have approvals, a grant and an MCP tool.

The model follows its plan, and checks at each request that its prompt still tells of every effect. Time is real,
because the MCP server is a process.
"""

import asyncio
import json
import random
import re
from collections import Counter, defaultdict

import pytest

from converge.app import App, current_call, tool
from converge.coordination.approvals import Approvals
from converge.extensions.llm import LLMAgent, Reply, ToolCall, Usage
from converge.extensions.llm.errors import ContextFull
from converge.testing._crashes import Crash
from tests.llm.long.rig import PNG, asks_for_summary, tokens_in
from tests.mcp.conftest import fake_options
from tests.thorough import examples

EFFECTS = ("pay", "write", "sign", "echo")  # `sign` needs approval, and `echo` is the MCP server's
SIZES = (*(10, 10, 300, 2_000, 2_000, 9_000, 60_000) * 5, 1_200_000)


class RandomCrashes(Crash):
    def __init__(self, rng, chance):
        super().__init__(None)
        self.rng = rng
        self.chance = chance
        self.count = 0

    def _should_crash_at(self, attempt, where, *place):
        strikes = (where, *place) not in self._seen and self.count < 12 and self.rng.random() < self.chance
        self._seen.add((where, *place))
        self.count += strikes
        return strikes


def random_plan(rng, has_server):
    """Return the calls of each round. A payment that fails after paying is made again after the next write."""
    plan = []
    to_repeat = []
    for number in range(0, 4 * rng.randrange(15, 60), 4):
        kinds = ["look", "look", "photo", "write", "write", "pay", "sign", *["echo"] * has_server]
        wanted = []
        for own_number in range(number, number + rng.choice([1, 1, 2, 4])):
            name = rng.choice(kinds)
            arguments = {"number": own_number, "size": rng.choice(SIZES)}
            if name in ("write", "echo"):
                arguments["text"] = rng.choice("yé語") * rng.choice([5, 150, 300])
            if name == "pay":
                arguments |= {"euros": 1, "fails": rng.random() < 0.5}
            wanted.append((name, arguments))
            if name == "write" and to_repeat:
                wanted.append(to_repeat.pop())
        to_repeat += [call for call in wanted if call[1].get("fails") and call[1]["number"] >= number]
        plan.append(wanted)
    return plan


class Job:
    """The tools and the model of one generated task."""

    model = "stand-in"

    def __init__(self, rng, has_server, is_long):
        self.context_tokens = rng.choice([8_000, 16_000, 50_000])
        self.known_from = 0 if is_long else None  # the round; without the option, a rejection makes the context known
        self.plan = random_plan(rng, has_server)
        self.keys = defaultdict(set)  # by the number of the call
        self.problems = []
        self.seen = Counter()

    def tools(self):
        def happen(number, size):
            self.keys[number].add(current_call().once_key)
            return "z" * size

        @tool(read_only=True)
        async def look(number: int, size: int) -> list[str]:
            return ["é" * (size // 20)] * 10

        @tool(read_only=True)
        async def photo(number: int, size: int) -> bytes:
            return PNG + bytes(size)

        @tool
        async def write(number: int, size: int, text: str) -> str:
            return happen(number, size)

        @tool(approval=True)
        async def sign(number: int, size: int) -> str:
            return happen(number, size)

        @tool
        async def pay(number: int, size: int, euros: int, fails: bool) -> str:
            receipt = happen(number, size)
            if fails:
                raise ConnectionError(receipt)
            return receipt

        return [look, photo, write, sign, pay]

    async def complete(self, messages, *, tools=(), **_):
        last_ids = [call.id for message in messages for call in message.tool_calls][-1:]
        rounds_done = int(last_ids[0].split("-")[0]) + 1 if last_ids else 0
        without_files = tokens_in(messages, tools) - 1_000 * sum(len(message.attachments) for message in messages)
        if without_files > self.context_tokens:
            self.known_from = rounds_done + 1 if self.known_from is None else self.known_from
            if rounds_done >= self.known_from:
                self.problems.append(f"a request has {without_files} tokens")
            raise ContextFull("too long", context_tokens=self.context_tokens)
        if asks_for_summary(messages):
            self.seen["summaries"] += 1
            return Reply("I have forgotten everything. " * 99, usage=Usage(10, 5))

        self.check_effects(messages, [call for wanted in self.plan[:rounds_done] for call in wanted])
        if rounds_done == len(self.plan):
            return Reply("Done.", usage=Usage(10, 5))
        made = (ToolCall(f"{rounds_done}-{place}", *call) for place, call in enumerate(self.plan[rounds_done]))
        return Reply("", tuple(made), Usage(10, 5))

    def check_effects(self, messages, made):
        request = next(message.content for message in messages if message.role == "user")
        lines = [json.loads(line) for line in request.splitlines() if line.startswith('["r')]
        counts = re.search(r"of each function: (\{.*?\})", request)
        told = Counter(json.loads(counts[1]) if counts else {})
        told.update(name for _, name, _, _ in lines)
        told.update(call.name for message in messages for call in message.tool_calls if call.name in EFFECTS)
        expected = Counter(name for name, _ in made if name in EFFECTS)
        if told != expected:
            self.problems.append(f"the prompt tells of {told}, and not of {expected}")
        text = "".join(message.content for message in messages)
        self.problems += re.findall("the same call has failed before|the grant of this task.*", text)
        self.seen.update(lines=bool(lines), counts=bool(counts), cut="too long to be shown" in text)


async def run_job(seed, folder):
    rng = random.Random(seed)
    has_server = seed % 3 == 0
    is_long = seed % 2 == 0
    job = Job(rng, has_server, is_long)
    server = [{"use": "mcp", "per": "app", **fake_options(folder)}] * has_server
    app = App("memory")
    limits = {"budget": {"requests_per_minute": None, "calls_in_a_row": None}, "long_tasks": is_long}
    desk = app.add("desk", LLMAgent, job, tools=[*job.tools(), *server], **limits)

    calls = [call for wanted in job.plan for call in wanted]
    payments = {arguments["number"] for name, arguments in calls if name == "pay"}
    may = {name: {} for name in ("look", "photo", *EFFECTS)} | {"pay": {"euros": {"total": len(payments)}}}
    crashes = RandomCrashes(rng, rng.choice([0, 0.02, 0.1]))
    approvals = Approvals(app.tasks.store)
    with crashes.armed():
        async with app.workers(), asyncio.timeout(120):
            handle = desk.options(user="ann", may=may, budget={"requests": 500}).submit("Go ahead.")
            answer = asyncio.ensure_future(handle)
            while not answer.done():
                for request in approvals.waiting():
                    approvals.approve(request.id, by="staff")
                await asyncio.wait([answer], timeout=0.01)

    assert await answer == "Done.", seed
    assert job.problems == [], seed
    own_effects = {arguments["number"] for name, arguments in calls if name in EFFECTS and name != "echo"}
    assert {number: len(keys) for number, keys in job.keys.items()} == dict.fromkeys(own_effects, 1), seed
    assert len({key for keys in job.keys.values() for key in keys}) == len(own_effects), seed
    repeats = sum(name == "pay" for name, _ in calls) - len(payments)
    return job.seen + Counter(crashes=crashes.count, repeats=repeats)


@pytest.mark.guarantee("Within a task, the model")
@pytest.mark.timeout(1_800)
async def test_no_request_exceeds_the_context_each_effect_has_one_key_and_the_prompt_tells_of_each(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("converge.testing._crashes._DOWN_SEC", 0.001)
    seen = Counter()
    for seed in range(examples(100)):
        seen += await run_job(seed, tmp_path)
    # Jobs that never fill their context would pass too.
    assert (+seen).keys() == {"summaries", "lines", "counts", "cut", "crashes", "repeats"}
