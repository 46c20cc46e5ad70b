"""Python's warning of a missing `await` names the step or the question, and no journal changes for that."""

import gc
from contextlib import closing

from converge.app import App
from converge.app._current_replay import name_in_journal

app = App()


@app.step
def pay_back(euros: int) -> None:
    pass


@app.agent
async def advisor(question: str) -> str:
    return question


@app.workflow
async def complaint() -> None:
    pay_back(30)
    advisor.ask("Is that enough?")


def test_the_warning_names_the_call(recwarn):
    app.run(complaint.submit())
    gc.collect()
    assert {str(warning.message) for warning in recwarn} == {
        "coroutine 'pay_back' was never awaited",
        "coroutine 'advisor.ask' was never awaited",
    }


def test_branches_keep_the_names_that_stored_journals_have():
    with closing(pay_back(30)) as step, closing(advisor.ask("Why?")) as question:
        assert name_in_journal(step) == "Step._restored"
        assert name_in_journal(question) == "AgentFunction._restored"
