"""Who pays for subscribers, and for the functions and members that a task asks. Time is virtual."""

import asyncio
from datetime import date

import pytest

from converge.app import App, Member, TaskFailed, current_call, sleep, tool
from converge.extensions.llm import LLMAgent, OverBudget, ScriptedProvider
from converge.inspection import Selector, StoreView
from tests.llm.agent.chatting import calls, outcome, run

ANN = {"user": "ann", "tenant": "acme"}


def monthly(requests, of="user"):
    return {"requests": requests, "per": "month", "of": of}


class Forum:
    """Its subscriber awaits `handle`, which asks the model by default."""

    def __init__(self):
        self.app = app = App()
        self.model = ScriptedProvider(lambda _: "Fine.")
        self.writer = app.add("writer", LLMAgent, self.model)
        self.posts = posts = app.topic("posts", str)
        self.handle = self.writer.ask

        @posts.subscribe(each="deployment")
        async def moderate(text: str) -> None:
            await self.handle(text)

        @app.task
        async def post(text: str) -> None:
            await posts.publish(text)

        self.post = post

    def run(self, *submits):
        async def main():
            for submit in submits:
                await submit()
                await asyncio.sleep(100)

        run(self.app, main)

    def bills(self):
        rows = self.app.usage(by=["tenant", "user"], since=date(2000, 1, 1))
        return {(row["tenant"], row["user"]): row["requests"] for row in rows}

    def failures(self):
        failed = StoreView(self.app.tasks.store).select(Selector(statuses=["failed"]))
        return sorted(self.app.tasks.get_task(task.id).required_capabilities[0] for task in failed)


def from_task(forum):
    return forum.post


def from_workflow(forum):
    @forum.app.workflow
    async def flow(text: str) -> None:
        await forum.posts.publish(text)
        await sleep("so that it is replayed", 600)

    return flow


def from_step(forum):
    @forum.app.step
    async def send(text: str) -> None:
        await forum.posts.publish(text)

    @forum.app.workflow
    async def flow(text: str) -> None:
        await send(text)

    return flow


def from_tool(forum):
    @tool
    async def send() -> None:
        """Publish."""
        await forum.posts.publish("Hi.")

    model = ScriptedProvider(lambda messages: "Done." if messages[-1].role == "tool" else calls("send"))
    return forum.app.add("desk", LLMAgent, model, tools=[send])


def from_subscriber(forum):
    drafts = forum.app.topic("drafts", str)

    @drafts.subscribe(each="deployment")
    async def forward(text: str) -> None:
        await forum.posts.publish(text)

    @forum.app.task
    async def draft(text: str) -> None:
        await drafts.publish(text)

    return draft


@pytest.mark.parametrize(
    "publisher",
    [pytest.param(from_task, marks=pytest.mark.quick), from_workflow, from_step, from_tool, from_subscriber],
)
def test_a_subscriber_has_the_tenant_and_its_budgets_but_no_user_rights_or_task_budget(publisher):
    forum = Forum()
    seen = []

    async def handle(text):
        call = current_call()
        seen.append((call.user, call.tenant, call.rights.has_may, call.has_task_budget, len(call.budgets)))
        await forum.writer.ask(text)

    forum.handle = handle
    budget = [monthly(9), monthly(9, "tenant"), {"requests": 5}]
    start = publisher(forum).options(**ANN, may=["send"], budget=budget)
    forum.run(lambda: start.submit("Hi."))
    assert seen == [(None, "acme", False, False, 2)]
    assert forum.bills()["acme", None] == 1


@pytest.mark.parametrize("grant", [ANN | {"budget": monthly(1, "tenant")}, {"user": "ann", "budget": monthly(1)}])
def test_a_subscriber_over_budget_fails_and_is_not_declined(grant):
    forum = Forum()
    forum.run(*[lambda: forum.post.options(**grant).submit("Hi.")] * 2)
    assert (len(forum.model.asked), forum.failures()) == (1, ["posts/moderate", "writer"])


def test_a_subscriber_over_a_budget_of_its_own_fails_too():
    forum = Forum()
    forum.handle = forum.writer.options(tenant="operator", budget=monthly(1, "tenant")).ask
    forum.run(*[lambda: forum.post.submit("Hi.")] * 2)
    assert forum.failures() == ["posts/moderate"]


@pytest.mark.parametrize("through", ["call", "workflow", "question"])
def test_a_call_that_names_another_tenant_has_none_of_the_publishers_budgets(through):
    forum = Forum()
    own = forum.writer.options(tenant="operator", budget=monthly(3, "tenant"))

    @forum.app.workflow
    async def review(text: str) -> str:
        return await own.ask(text)

    @forum.app.agent
    async def reviewer(text: str) -> str:
        return await forum.writer.ask(text)

    ways = {"call": own.ask, "workflow": review.submit, "question": reviewer.options(tenant="operator").ask}
    forum.handle = ways[through]
    forum.run(*[lambda: forum.post.options(**ANN, budget=[monthly(1), monthly(1, "tenant")]).submit("Hi.")] * 3)
    assert (forum.bills(), forum.failures()) == ({("operator", None): 3}, [])


def test_a_subscriber_may_work_for_a_user_of_another_tenant():
    forum = Forum()
    forum.handle = forum.writer.options(user="bob").ask
    forum.run(
        lambda: forum.post.options(**ANN).submit("Hi."),
        lambda: forum.writer.options(user="cy", tenant="bolt").ask("Hi."),
        lambda: forum.post.options(user="cy", tenant="bolt").submit("Hi."),
    )
    assert forum.bills() == {("acme", "bob"): 1, ("bolt", "bob"): 1, ("bolt", "cy"): 1}


def test_the_events_of_two_tenants_may_share_a_task_by_its_key():
    forum = Forum()
    forum.handle = forum.writer.options(key="daily").ask
    forum.run(*[forum.post.options(tenant=tenant).submit("Hi.").stored for tenant in ("acme", "bolt")])
    assert (len(forum.model.asked), forum.failures()) == (1, [])


@pytest.mark.parametrize("kind", ["task", "workflow", "vote"])
def test_a_users_budget_goes_to_the_functions_and_members_that_her_task_asks(kind):
    forum = Forum()
    app = forum.app

    @app.agent
    async def editor(text: str) -> str:
        return await forum.writer.ask(text)

    @app.agent
    async def chief(text: str) -> str:
        return await editor.ask(text)

    class Voter(Member):
        async def vote(self, question, options):
            await chief.ask(question)
            return "yes"

    board = app.pool("board", governance="democratic")
    board.add(app.add("voter", Voter))

    async def serve(text: str) -> None:
        await (board.ballot(text, ["yes", "no"]) if kind == "vote" else chief.ask(text))

    ann = (app.workflow if kind == "workflow" else app.task)(serve).options(**ANN, budget=monthly(2))

    async def main():
        return [await outcome(ann.submit("Hi.")) for _ in range(3)]

    *_, last = run(app, main)
    assert forum.bills() == {("acme", "ann"): 2}
    if kind != "vote":
        assert isinstance(last, TaskFailed)
        assert (last.raised(OverBudget), forum.failures()) == (True, [])
        assert last.reason.startswith("You have reached your limit")
