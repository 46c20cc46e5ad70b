"""A worker claims only the tasks that it can do, and that are meant for it. Time is virtual."""

import asyncio

import pytest

from converge.app import App, Member, TaskFailed, Worker, receive, tool
from converge.coordination.approvals import Approvals
from converge.core.decisions import InvokeTool
from converge.core.task import Task, TaskState
from converge.testing.simulation import run_in_virtual_time


class Voter(Member):
    capabilities = ("review",)

    async def vote(self, question, options):
        return options[0]


class ListeningVoter(Voter):
    def decide(self, messages, tasks):
        return super().decide(messages, tasks)


class Reviewer(Worker):
    capabilities = ("review",)

    async def work(self, task):
        await asyncio.sleep(1)
        return self.name


def run(app, main):
    async def with_workers():
        assert not app.tasks.blocking  # opened here, so that no real thread writes the first task
        async with app.workers(), asyncio.timeout(600):
            return await main()

    return run_in_virtual_time(with_workers())


async def outcomes(app, *routes):
    task_ids = [app.tasks.submit(Task(objective="x", **route)) for route in routes]
    await asyncio.sleep(30)
    return [task.result or task.state for task in app.tasks.get_tasks(task_ids)]


ROUTES = {}, {"pool_id": "board"}, {"required_capabilities": ["review"]}


@pytest.mark.parametrize("kind", [Voter, ListeningVoter, Worker])
def test_an_agent_without_work_leaves_the_tasks_to_others(kind):
    app = App("memory")
    board = app.pool("board")
    board.add(app.add("voter", kind))
    board.add(app.add("reviewer", Reviewer))
    assert run(app, lambda: outcomes(app, *ROUTES * 3)) == ["reviewer"] * 9


def test_a_task_for_its_own_name_fails_with_the_reason():
    app = App("memory")
    voter = app.add("voter", Voter, count=2)
    with pytest.raises(TaskFailed, match=r"Voter has no method work\(task\)"):
        run(app, lambda: voter.ask("Review this."))


def test_a_worker_that_is_addressed_only_leaves_the_tasks_that_name_nobody():
    class Outsider(Reviewer):
        addressed_only = True

    app = App("memory")
    app.pool("board").add(app.add("outsider", Outsider))
    assert run(app, lambda: outcomes(app, *ROUTES)) == [TaskState.PENDING, "outsider", "outsider"]


def test_the_tool_of_any_agent_may_ask_for_approval():
    class Till:
        paid = 0

        @tool(approval=True)
        async def pay(self) -> None:
            self.paid += 1

    class Cashier(Worker):
        tools = ((till := Till()).pay,)
        has_asked = False

        def decide(self, messages, tasks):
            decisions, self.has_asked = [] if self.has_asked else [InvokeTool("pay", {})], True
            return decisions

        def on_start(self):
            self.context.wake()

    app = App("memory")
    app.add("cashier", Cashier)

    async def main():
        await asyncio.sleep(10)
        approvals = Approvals(app.tasks.store)
        (asked,) = approvals.waiting()
        assert Cashier.till.paid == 0
        approvals.approve(asked.id, by="carol")
        await asyncio.sleep(10)
        assert Cashier.till.paid == 1
        await Cashier.till.pay()  # a call from the program's own code
        assert Cashier.till.paid == 2

    run(app, main)


def test_the_first_wait_for_an_event_is_logged_with_the_way_to_send_it(caplog):
    caplog.set_level("INFO", "converge.app._workflows.api.waits")
    app = App("memory")

    @app.workflow
    async def sign() -> str:
        return await receive("signature", str)

    async def main():
        handles = [sign.submit(), sign.submit()]
        await asyncio.sleep(60)
        for handle in handles:
            await handle.send("signature", "Ann")
        return await asyncio.gather(*handles)

    assert run(app, main) == ["Ann", "Ann"]
    (said,) = caplog.messages
    assert "waits for the event 'signature'; to send it, call handle.send('signature', value)" in said
    assert caplog.records[0].levelname == "INFO"


@pytest.mark.parametrize(
    ("option", "remedy"),
    [
        ("rate", r"limits=\[Limit\(per_second=10\)\]"),
        ("cron", r"@app.every\("),
        ("priority", r"mail.options\(priority=…\).submit"),
        ("retry", "Did you mean 'retries'"),
        ("queue", "There are name, isolation"),
    ],
)
def test_an_unknown_option_of_a_task_function_has_a_remedy(option, remedy):
    def mail() -> None: ...

    with pytest.raises(TypeError, match=f"mail: a task function has no option '{option}'.*{remedy}"):
        App("memory").task(**{option: 1})(mail)
