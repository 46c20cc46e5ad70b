"""Agents in the shape of the first examples of Pydantic AI and of the Agents SDK. Several processes run this file.

Pydantic AI's is a bank's support, with a database in its deps, instructions from a function, and a typed output. The
SDK's is a triage agent that hands over to tutors. Each has a tool that chooses an account, and one that pays from it.
"""

import asyncio
import json
import os
import sqlite3
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import agents
import pydantic_ai
from openai import AsyncOpenAI
from pydantic import BaseModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from converge.app import App, current_call

FOLDER = Path(os.environ["FOLDER"])
URL = os.environ["MODEL_URL"]
app = App(f"sqlite:{FOLDER}/tutorials.db")


async def transfer(agent, account, euros):
    with (FOLDER / "payments").open("a") as payments:
        payments.write(json.dumps([agent, account, euros, current_call().once_key]) + "\n")
    if "HANGS" in os.environ:
        await asyncio.Event().wait()


@dataclass
class Visit:
    customer: str
    database: sqlite3.Connection
    account: str = "current"
    paid: list[int] = field(default_factory=list)


class Advice(BaseModel):
    text: str
    risk: int


bank_agent = pydantic_ai.Agent(
    OpenAIChatModel("gpt-4o-mini", provider=OpenAIProvider(base_url=URL, api_key="key")),
    deps_type=Visit,
    output_type=Advice,
    instructions="Help the customers of our bank, and rate the risk of each request.",
)


@bank_agent.instructions
async def describe_visit(context: pydantic_ai.RunContext[Visit]) -> str:
    visit = context.deps
    (name,) = visit.database.execute("select upper(?)", [visit.customer]).fetchone()
    return f"The customer is {name}.\n{visit.account} has paid {visit.paid}"


@bank_agent.tool(name="choose")
async def choose_account(context: pydantic_ai.RunContext[Visit]) -> str:
    """Use the customer's second account from now on."""
    context.deps.account = "nest egg"
    return "chosen"


@bank_agent.tool(name="pay", requires_approval=True)
async def pay_bill(context: pydantic_ai.RunContext[Visit], euros: int) -> str:
    """Pay a bill."""
    context.deps.paid.append(euros)
    await transfer("bank", context.deps.account, euros)
    return "paid"


@contextmanager
def open_visit(task):
    with closing(sqlite3.connect(":memory:")) as database:
        yield Visit(task.inputs["customer"], database)


bank = app.add("bank", bank_agent, deps=open_visit, keep=["account", "paid"], hidden=["customer"])


class Pupil(BaseModel):
    account: str = "current"
    paid: list[int] = []


@agents.function_tool(name_override="choose")
def choose_sponsor(run: agents.RunContextWrapper[Pupil]) -> str:
    """Use the pupil's second account from now on."""
    run.context.account = "nest egg"
    return "chosen"


@agents.function_tool(name_override="pay", needs_approval=True)
async def pay_lesson(run: agents.RunContextWrapper[Pupil], euros: int) -> str:
    """Pay for a lesson."""
    run.context.paid.append(euros)
    await transfer("school", run.context.account, euros)
    return "paid"


def describe_pupil(run, _agent):
    return f"Explain each step.\n{run.context.account} has paid {run.context.paid}"


model = agents.OpenAIChatCompletionsModel("gpt-4o-mini", AsyncOpenAI(base_url=URL, api_key="key"))
history = agents.Agent("history", handoff_description="Knows the past.", instructions="Be brief.", model=model)
maths = agents.Agent(
    "maths",
    handoff_description="Knows numbers.",
    instructions=describe_pupil,
    model=model,
    tools=[choose_sponsor, pay_lesson],
)
triage = agents.Agent("triage", instructions="Find the right tutor.", model=model, handoffs=[history, maths])
school = app.add("school", triage, context=lambda task: Pupil(), keep=["account", "paid"], hidden=["customer"])
