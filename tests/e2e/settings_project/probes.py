"""Agents and plugins that write what happens to them to `events.jsonl`."""

import json
import os
import time
from pathlib import Path

import attrs

from converge.core.agent import Agent, AgentState, Outcome
from converge.core.decisions import ClaimTask, FailTask, InvokeTool, ReportTask, SendMessage, SubmitTask, Vote
from converge.core.message import Message
from converge.core.task import Task
from converge.core.tools import tool
from converge.network.transport.store import StoreTransport
from converge.plugins import hookimpl
from converge.runtime.executor import StandardExecutor

HERE = Path(__file__).parent


def record(text):
    with (HERE / "events.jsonl").open("a") as file:
        file.write(json.dumps({"text": text, "pid": os.getpid(), "at": time.monotonic()}) + "\n")


def named_tool(name):
    async def call() -> str:
        """Return the name."""
        return name

    call.__name__ = name
    return tool(call)


class Probe(Agent):
    """Decides what the test asks of `converge work`, and what only other agents can. Ends once `stop` exists."""

    tools = tuple(map(named_tool, ["echo", "ping", "shell"]))

    def on_start(self):
        self.turns = [
            *map(ClaimTask, "abc"),
            *(SendMessage(Message(recipient=os.environ["COLLEAGUE"], payload={})) for _ in range(2)),
            ReportTask("a", "ok"),
            FailTask("b", "no"),
            *map(InvokeTool, ["shell", "echo", "echo", "ping", "ping", "extra"]),
            *(SubmitTask(Task(required_capabilities=["none"])) for _ in range(2)),
            [Vote("v", "yes")] * 2,
            *[Vote("v", "yes")] * 12,
        ]

    def decide(self, messages, tasks):
        self.context.call_again(0 if self.turns else 0.02)
        if self.turns:
            return self.turns.pop(0)
        record("finished")
        if (HERE / "stop").exists():
            self.state = AgentState.OFFLINE
        return []


class Extra(Agent):
    converge_options = attrs.make_class("Options", {"color": attrs.field(type=str)})

    def __init__(self, identity, color):
        super().__init__(identity)
        record(f"color {color}")

    def decide(self, messages, tasks):
        return []


class Hooks:
    is_watching = False

    @hookimpl
    def converge_agent_started(self, agent):
        pools, tasks = agent.context.pools.get_pools_for_agent(agent.id), agent.context.tasks
        record(f"started {agent.name} in {sorted(pools)} with {sorted(agent.capabilities.names())}")
        record(f"concurrency {getattr(agent, 'concurrency', None)}")
        if not self.is_watching:
            self.is_watching, release = True, tasks.release_expired_claims
            tasks.release_expired_claims = lambda *args: record("releasing") or release(*args)

    @hookimpl
    def converge_decide_finished(self, decisions):
        if len(decisions) > 1:
            record("several decisions")

    @hookimpl
    def converge_decision_executed(self, outcome):
        record(f"{type(outcome.decision).__name__} {outcome.status}: {outcome.error or outcome.value}")

    converge_decision_failed = converge_decision_waiting = converge_decision_executed


class Strict(StandardExecutor):
    async def execute(self, decisions):
        if isinstance(decisions[0], FailTask):
            return [Outcome(decisions[0], "refused", error="giving up is forbidden")]
        return await super().execute(decisions)


class Transport(StoreTransport):
    async def start(self):
        record("transport started")
        await super().start()


def handlers():
    return {Vote: lambda _: "by the handler"}


def extra_tool():
    return named_tool("extra")
