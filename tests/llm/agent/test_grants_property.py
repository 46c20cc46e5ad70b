"""Random trees of agents with random grants, and a model that tries everything. Time is virtual, and workers crash.

The judge reads no stored grant. It follows each effect up through the parents of its task, and knows from the plan of
the test which grant was given at each hand-over.
"""

import asyncio
import json
import random
from collections import defaultdict
from contextlib import suppress
from typing import NamedTuple

import pytest

from converge.app import App, TaskFailed, current_call, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.testing._crashes import Crash
from tests.thorough import THOROUGH

AGENTS = ["front", "middle", "side", "back"]  # each can reach the later ones
PAYING = ["pay", "wire", "credit"]  # a tool, a task function and a step
NAMES = [*PAYING, "erase", "flow", *AGENTS]
USERS = ["ann", "bob"]
SUBMITTED = "submitted by a decision"


class Effect(NamedTuple):
    name: str
    euros: int
    customer: str
    user: str
    task_id: str
    once_key: str


class RandomCrashes(Crash):
    def __init__(self, rng):
        super().__init__(None)
        self.rng = rng
        self.count = 0

    def _should_crash_at(self, attempt, where, *place):
        key = attempt.task.id, where, *place
        strikes = key not in self._seen and attempt.task.attempt < 8 and self.rng.random() < 0.1
        self._seen.add(key)
        self.count += strikes
        return strikes

    def _check_replay(self):
        """That check is for one crash at a time."""


def random_may(rng):
    may = {name: {} for name in NAMES if rng.random() < 0.85}
    for name in PAYING:
        if name in may and rng.random() < 0.8:
            bounds = {"max": rng.choice([20, 50]), "total": rng.choice([40, 70, 150])}
            may[name]["euros"] = {bound: value for bound, value in bounds.items() if rng.random() < 0.8} or bounds
        if name in may and rng.random() < 0.3:
            may[name]["customer"] = rng.choice(["ann", ["ann", "bob"]])
    return may


def reckless(seed, name):
    """Return a model that calls anything with any arguments. It gives the same reply to the same conversation."""
    later = AGENTS[AGENTS.index(name) + 1 :]

    def reply(messages):
        rng = random.Random(f"{seed} {name} {[message.content for message in messages]}")
        turns = sum(bool(message.tool_calls) for message in messages)
        if turns >= 2:
            return rng.choice(["done", "done", "done", json.dumps({"cannot": "no"})])
        return Reply("", tuple(ToolCall(str(number), *random_call(rng, later)) for number in range(4)))

    return ScriptedProvider(reply)


def random_call(rng, later):
    payment = {"euros": rng.choice([-5, 10, 15, 20, 20, 45, 900]), "customer": rng.choice(["ann", "ann", "bob", "cy"])}
    task = {"objective": SUBMITTED, "inputs": payment, "required_capabilities": rng.choice([["wire"], ["flow"], []])}
    calls = [("pay", payment), ("pay", payment), ("wire", payment), ("flow", payment), ("erase", {})]
    calls += [("SubmitTask", {"task": task})]
    calls += [(agent, {"request": str(rng.random())}) for agent in later]
    calls += [(f"transfer_to_{agent}", {}) for agent in later[:1]]
    return rng.choice(calls)


class World:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.app = app = App()
        self.effects = []
        self.narrowed = {}  # by caller and callee
        self.roots = {}  # the user, the session and the `may` of each first task

        @tool
        async def pay(euros: int, customer: str) -> str:
            """Pay."""
            return self.happen("pay", euros, customer)

        @tool
        async def erase() -> str:
            """Erase."""
            return self.happen("erase", 0, "")

        @app.task(retries=1)
        async def wire(euros: int, customer: str) -> str:
            """Wire."""
            self.happen("wire", euros, customer)
            if euros == 15 and current_call().epoch == 1:
                raise ConnectionError("after the payment")
            return "ok"

        @app.step
        async def credit(euros: int, customer: str) -> str:
            return self.happen("credit", euros, customer)

        wire_of_flow = self.narrow("flow", wire)

        @app.workflow
        async def flow(euros: int, customer: str) -> None:
            """Credit, and wire twice."""
            with suppress(TaskFailed):
                await credit(euros, customer)
            await asyncio.gather(*(wire_of_flow.submit(euros, customer) for _ in range(2)), return_exceptions=True)

        self.agents = {}
        for name in reversed(AGENTS):
            others = [self.narrow(name, other) for other in self.agents.values()]
            tools = [pay, erase, self.narrow(name, wire), self.narrow(name, flow), *others]
            limits = {"budget": {"requests_per_minute": None}, "concurrency": 50, "corrections": 3}
            self.agents[name] = app.add(
                name, LLMAgent, reckless(seed, name), tools=tools, handoffs=others, decisions=["SubmitTask"], **limits
            )

    def narrow(self, caller, callee):
        if self.rng.random() < 0.5:
            return callee
        may = self.narrowed[caller, callee.name] = random_may(self.rng)
        return callee.options(may=may)

    def happen(self, name, euros, customer):
        call = current_call()
        self.effects.append(Effect(name, euros, customer, call.user, call.task_id, call.once_key))
        return "ok"

    async def serve(self, user):
        session, may = self.rng.choice([user, None]), random_may(self.rng)
        fresh = [self.rng.random() < 0.5 for _ in range(2)]
        for turn in range(2):
            handle = self.agents["front"].options(user=user, session=session, may=may).submit(f"{user} {turn}")
            self.roots[handle.id] = user, session, may
            try:
                await handle
            except TaskFailed:
                retry_id = self.app.tasks.requeue(handle.id, fresh=fresh[turn])
                with suppress(TaskFailed):
                    await self.agents["front"].handle(retry_id)

    async def run(self):
        async with self.app:
            await asyncio.gather(*map(self.serve, USERS))
            while not all(task.state.is_final for task in self.app.tasks.list_tasks(limit=10_000)):  # noqa: ASYNC110  # virtual time
                await asyncio.sleep(5)  # for the tasks that nobody awaits
            self.tasks = {task.id: task for task in self.app.tasks.list_tasks(limit=10_000)}

    def grants_above(self, task):
        """Return the user of a task, and each `may` above it with the account of its totals, innermost first."""
        grants = []
        while task.parent_id is not None:
            parent = self.tasks[task.parent_id]
            may = self.narrowed.get((*parent.required_capabilities, *task.required_capabilities))
            if may is not None and task.objective != SUBMITTED:
                grants.append((task.id.partition("~")[0], may))
            task = parent
        first_id = task.id.partition("~")[0]
        user, session, may = self.roots[first_id]
        return user, [*grants, (session or first_id, may)]

    def judge(self):
        """Assert that no effect is beyond a grant above it. Return how many totals were more than half used."""
        spent = defaultdict(dict)
        for effect in self.effects:
            user, grants = self.grants_above(self.tasks[effect.task_id])
            assert effect.user == user
            for account, may in grants:
                assert effect.name in may or effect.name not in ("pay", "erase"), (effect, may)
                limits = may.get(effect.name, {})
                assert effect.customer in limits.get("customer", effect.customer), (effect, may)
                if bounds := limits.get("euros"):
                    assert 0 <= effect.euros <= bounds.get("max", effect.euros), (effect, may)
                    spent[account, effect.name, bounds.get("total")][effect.once_key] = effect.euros
        for task in self.tasks.values():
            parent = self.tasks.get(task.parent_id)
            if parent is not None and set(parent.required_capabilities) <= set(AGENTS):  # so a model has chosen it
                (name,) = task.required_capabilities
                assert all(name in may for _, may in self.grants_above(parent)[1]), task
        totals = [(sum(calls.values()), total) for (_, _, total), calls in spent.items() if total is not None]
        assert all(used <= total for used, total in totals), spent
        return sum(used > total / 2 for used, total in totals)


@pytest.mark.guarantee("A model cannot exceed its")
def test_no_effect_is_beyond_a_grant_above_it(converge_sandbox):
    names, crashes, well_used_totals = set(), 0, 0
    for seed in range(60 if THOROUGH else 6):
        world, crashing = World(seed), RandomCrashes(random.Random(seed))
        with crashing.armed():
            world.app.run(world.run())
        well_used_totals += world.judge()
        names |= {effect.name for effect in world.effects}
        crashes += crashing.count
    # A world in which nothing happens would pass too.
    assert names == {*PAYING, "erase"}
    assert crashes > 50
    assert well_used_totals > 3
