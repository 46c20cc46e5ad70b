"""A support chat whose triage hands over to specialists, and a wait for its requests for approval."""

import asyncio

from converge.app import App
from converge.coordination.approvals import Approvals
from converge.extensions.llm import ScriptedProvider
from tests.llm.agent.delegating import calls

TOPICS = {"billing": "Invoices and refunds.", "wifi": "Trouble with the network."}


async def requests(app, count=1):
    approvals = Approvals(app.tasks.store)
    while len(approvals.waiting()) < count:  # noqa: ASYNC110  # nothing announces it
        await asyncio.sleep(0.1)
    return approvals, approvals.waiting()


def last_line(messages):
    return [each for each in messages if each.role == "user"][-1].content.rpartition("\n")[2]


def triage_model(messages):
    topic = last_line(messages).split()[0]
    return calls(f"transfer_to_{topic}") if topic in TOPICS else "triage answers"


def specialist(name):
    return ScriptedProvider(
        lambda said: f"{name} answers" if last_line(said).startswith((name, "more")) else calls("transfer_to_triage")
    )


def support(kind, handoffs):
    app, models = App("memory"), {name: specialist(name) for name in TOPICS}
    models["triage"] = ScriptedProvider(triage_model)
    triage = app.add("triage", kind, provider=models["triage"], handoffs=handoffs)
    for name in TOPICS:
        app.add(name, kind, provider=models[name], handoffs=["triage"])
    return app, triage, models
