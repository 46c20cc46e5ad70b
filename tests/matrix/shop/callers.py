"""The callers, as a user would write them.

For a new kind, write the function that adds it to the app, and add a row to `CALLERS`.
"""

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing

from attrs import frozen

from converge.app import tool
from converge.extensions.llm import LLMAgent
from converge.outbox import submit_in

from .frameworks import graph_agent, pydantic_agent, sdk_agent
from .payments import look
from .settings import CONCURRENCY, MODEL
from .work import finish
from .world import the_world

OUTBOX_FILE = "outbox.db"


@frozen
class Caller:
    add: Callable
    """Gets the app, a name, the `Settings` and the `Work`. It returns the function that starts a cell."""
    is_workflow: bool = False
    """Its journal has the call of the callee, so a second run does not repeat that call."""
    is_agent: bool = False
    tells_errors: bool = False
    """Its model gets the error, so its task does not fail."""
    is_thread: bool = False
    has_user: bool = True


def function_options(settings):
    return {"concurrency": CONCURRENCY, "budget": settings.budget, **settings.tries}


def task_for(app, name, settings, work):
    @app.task(name=name, **function_options(settings))
    async def caller(cell: str) -> str:
        return await work.do(cell)

    return caller.options(**settings.grant)


def add_task(app, name, settings, work):
    return task_for(app, name, settings, work).submit


def add_thread_task(app, name, settings, work):
    @app.task(name=name, isolation="thread", **function_options(settings))
    def caller(cell: str) -> str:
        return work.do_blocking(cell)

    return caller.options(**settings.grant).submit


def add_process_task(app, name, settings, work):
    caller = app.task(name=name, isolation="process", **function_options(settings))(work.importable)
    return caller.options(**settings.grant).submit


def add_workflow(app, name, settings, work):
    finish_step = app.step(finish)

    @app.workflow(name=name, **function_options(settings))
    async def caller(cell: str) -> None:
        await work.call_callee(cell)
        await finish_step(cell)

    return caller.options(**settings.grant).submit


def add_step(app, name, settings, work):
    @app.step(**settings.tries)
    async def work_step(cell: str) -> str:
        return await work.do(cell)

    @app.workflow(name=name, concurrency=CONCURRENCY, budget=settings.budget)
    async def caller(cell: str) -> str:
        return await work_step(cell)

    return caller.options(**settings.grant).submit


def add_subscriber(app, name, settings, work):
    requests = app.topic("requests", str)

    @requests.subscribe(name=name, each="deployment", **function_options(settings))
    async def caller(cell: str) -> None:
        await work.do(cell)

    return lambda cell: asyncio.run(requests.publish(cell))


def add_schedule(app, name, settings, work):
    task = task_for(app, name, settings, work)

    def start(cell):
        schedule = task.schedule(cell)
        schedule.set("0 0 29 2 *", cell)
        schedule.backfill("2024-02-28..2024-03-01")

    return start


def add_outbox(app, name, settings, work):
    task_for(app, name, settings, work)

    def start(cell):
        with closing(sqlite3.connect(the_world().folder / OUTBOX_FILE)) as database, database:
            submit_in(database, name, {"cell": cell}, **settings.grant)

    return start


def work_tool(work):
    async def have_paid(cell: str) -> str:
        """Have the orders paid."""
        return await work.do(cell)

    return have_paid


def plain_work_tool(work):
    @tool(isolation="thread")
    def have_paid(cell: str) -> str:
        """Have the orders paid."""
        return work.do_blocking(cell)

    return have_paid


def agent_options(settings):
    """Return the options of an agent whose tools have the timeout."""
    executor = {"use": "standard", "tool_timeout_sec": settings.timeout or 900}
    return {"concurrency": CONCURRENCY, "executor": executor}


def starter_of(agent, settings, **options):
    agent = agent.options(retries=settings.retries, budget=settings.budget, **settings.grant, **options)
    return lambda cell: agent.submit(f"See to {cell}")


def add_llm_tool(app, name, settings, work):
    tools = [tool(work_tool(work)), tool(look)]
    return starter_of(app.add(name, "llm", model=f"openai:{MODEL}", tools=tools, **agent_options(settings)), settings)


def add_plain_llm_tool(app, name, settings, work):
    tools = [plain_work_tool(work), tool(look)]
    return starter_of(app.add(name, "llm", model=f"openai:{MODEL}", tools=tools, **agent_options(settings)), settings)


def add_pydantic_tool(app, name, settings, work):
    return starter_of(app.add(name, pydantic_agent([work_tool(work), look]), **agent_options(settings)), settings)


def add_sdk_tool(app, name, settings, work):
    return starter_of(app.add(name, sdk_agent([work_tool(work), look]), **agent_options(settings)), settings)


def add_graph_tool(app, name, settings, work):
    agent = app.add(name, graph_agent([work_tool(work), look]), executor="standard", concurrency=CONCURRENCY)
    return starter_of(agent, settings, timeout=settings.timeout)  # no executor runs the tools of a graph


def add_hook(app, name, settings, work):
    async def screen(question: str) -> None:
        await work.do(question.split()[-1])

    agent = app.add(name, LLMAgent, f"openai:{MODEL}", check_question=screen, concurrency=CONCURRENCY)
    return starter_of(agent, settings, timeout=settings.timeout)


CALLERS = {
    "task": Caller(add_task),
    "thread_task": Caller(add_thread_task, is_thread=True),
    "process_task": Caller(add_process_task),
    "workflow": Caller(add_workflow, is_workflow=True),
    "step": Caller(add_step),
    "subscriber": Caller(add_subscriber, has_user=False),
    "schedule": Caller(add_schedule),
    "outbox": Caller(add_outbox),
    "llm_tool": Caller(add_llm_tool, is_agent=True, tells_errors=True),
    "thread_tool": Caller(add_plain_llm_tool, is_agent=True, tells_errors=True, is_thread=True),
    "pydantic_tool": Caller(add_pydantic_tool, is_agent=True),
    "sdk_tool": Caller(add_sdk_tool, is_agent=True, tells_errors=True),
    "graph_tool": Caller(add_graph_tool, is_agent=True),
    "hook": Caller(add_hook, is_agent=True),
}
