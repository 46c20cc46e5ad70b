"""Runs under a real tracer: `races` tries 60 random workflows, and `agents` gives each kind of agent one task.

It prints a JSON line with the outcomes.
"""
# ruff: noqa: T201  # it is a command

import asyncio
import json
import logging
import os
import sys
import tempfile
from contextlib import nullcontext

SEEDS = 60
KINDS = ("openai", "anthropic", "pydantic-ai", "openai-agents", "langgraph")


def start_trace():
    """Return a span of the tracer. Datadog wraps coroutines only within one, as in a web request."""
    if "ddtrace" in sys.modules:
        from ddtrace.trace import tracer

        return tracer.trace("a-traced-program")
    if "SENTRY_DSN" in os.environ:
        import sentry_sdk
        from sentry_sdk.integrations.logging import LoggingIntegration

        sentry_sdk.init(traces_sample_rate=1.0, integrations=[LoggingIntegration(event_level=logging.ERROR)])
        sentry_sdk.capture_message("a-traced-program")
        return nullcontext()
    from opentelemetry import trace

    return trace.get_tracer(__name__).start_as_current_span("a-traced-program")


def races():
    from tests.core.app.workflows.test_durable_races import verdict

    with tempfile.TemporaryDirectory() as folder:
        return [verdict(seed, folder) for seed in range(SEEDS)]


def agents():
    from converge.app import Worker
    from converge.testing.llm import Answer, FunctionCall
    from tests.agent_contract.under_sentry import add_agents, app, ran, ship
    from tests.llm.providers.loopback import LoopbackVendor

    class Clerk(Worker):
        async def work(self, task):
            return await ship(7)

    ship_as_step = app.step(ship)

    @app.workflow
    async def ship_both() -> list[str]:
        return await asyncio.gather(ship_as_step(7), ship_plainly.submit(7))

    async def ask_each(added, clerk, vendors):
        outcomes = {}
        for kind in KINDS:
            call = Answer("", (FunctionCall("ship", {"order": 7}),), finish="tool_calls")
            vendors["anthropic" if kind == "anthropic" else "openai"].will(call, Answer("Done."))
            outcomes[kind] = await added[kind].options(budget={"requests": 2}).submit("Go.")
        outcomes["worker"] = await clerk.submit("Go.")
        outcomes["workflow"] = await ship_both.submit()
        return outcomes | {"shipped": ran}

    ship_plainly = app.task(ship_in_a_process)
    with LoopbackVendor("openai") as openai, LoopbackVendor("anthropic") as anthropic:
        added = add_agents(openai.url, anthropic.url)
        return app.run(ask_each(added, app.add("clerk", Clerk), {"openai": openai, "anthropic": anthropic}))


def ship_in_a_process(order: int) -> str:
    return "shipped"


if __name__ == "__main__":
    with start_trace():
        outcomes = {"races": races, "agents": agents}[sys.argv[1]]()
    print(json.dumps(outcomes))
