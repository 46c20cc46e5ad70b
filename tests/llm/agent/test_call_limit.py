"""A task's budget of requests replaces the default of 50 model calls, and nothing else does. Time is virtual."""

import itertools
from contextlib import suppress

import pytest

from converge.app import App, TaskFailed, tool
from converge.extensions.llm import LLMAgent, ScriptedProvider
from tests.llm.agent.delegating import calls, delegating, run


@tool
async def read(page: int) -> str:
    """Read a page."""
    return f"page {page}"


def calls_until_it_fails(ask, **options):
    app = App("memory")
    pages = itertools.count()
    reader = app.add(
        "reader", LLMAgent, ScriptedProvider(lambda _: calls("read", page=next(pages))), tools=[read], **options
    )
    front = app.add("front", LLMAgent, delegating("transfer_to_reader"), handoffs=[reader], long_tasks=True)

    @app.task(budget={"requests": 70})
    async def study() -> None:
        await reader.ask("Read.")

    with suppress(TaskFailed):  # the front answers with the failure
        run(app, lambda: ask(reader, front, study))
    return next(pages)


@pytest.mark.parametrize(
    ("ask", "expected"),
    [
        (lambda reader, *_: reader.options(budget={"requests": 70}).ask("Read."), 70),
        (lambda _reader, _front, study: study.submit(), 70),
        (lambda reader, *_: reader.options(budget={"tokens": 10**9}).ask("Read."), 50),
        (lambda reader, *_: reader.options(user="ann", budget={"requests": 70, "per": 86_400}).ask("Read."), 50),
        (lambda _reader, front, _study: front.ask("Read."), 50),
    ],
    ids=["its own", "its parent's", "of tokens", "its user's", "the default of long tasks"],
)
def test_only_a_written_budget_of_requests_for_a_task_replaces_the_default(ask, expected):
    assert calls_until_it_fails(ask) == expected


def test_a_written_limit_of_the_agent_still_holds():
    assert calls_until_it_fails(lambda _reader, _front, study: study.submit(), budget={"calls_in_a_row": 50}) == 50
