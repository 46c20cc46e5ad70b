"""A limit that the user never set names its setting when it fails a task, and that setting raises it."""

import pytest
from pydantic_ai import ModelRetry

from converge.app import App, TaskFailed
from converge.pydantic_ai import durable
from tests.clock_jump import take
from tests.integrations.pydantic_ai.shop import Shop

LONG_JOB = (*[[("look_up", {"item": "tea"})]] * 50, "Done.")


def ask(agent, **options):
    app = App("memory")
    return app.run(app.add("support", agent, **options).ask("Go."))


@pytest.mark.filterwarnings("ignore:This run is about to make model request")  # Pydantic AI warns from the 40th on
def test_the_limit_of_50_requests_says_how_to_raise_it():
    with pytest.raises(TaskFailed, match="request_limit of 50") as failed:
        ask(Shop(LONG_JOB).agent)
    assert 'run={"usage_limits": {"request_limit": 200}}, or with a budget' in failed.value.reason
    assert ask(Shop(LONG_JOB).agent, run={"usage_limits": {"request_limit": 200}}) == "Done."


def test_a_limit_of_requests_that_the_user_has_set_needs_no_advice():
    with pytest.raises(TaskFailed, match="request_limit of 1") as failed:
        ask(Shop().agent, run={"usage_limits": {"request_limit": 1}})
    assert "add the agent with" not in failed.value.reason


def picky_about(what, **options):
    """Return an agent whose "output" or "tool" is rejected twice."""
    shop = Shop(["Done."] if what == "output" else [*[[("check", {})]] * 3, "Done."], **options)
    rejections = iter([True, True])

    def check(text: str = "") -> str:
        if next(rejections, False):
            raise ModelRetry("Again.")
        return text

    (shop.agent.output_validator if what == "output" else shop.agent.tool_plain)(check)
    return shop.agent


@pytest.mark.parametrize("what", ["output", "tool"])
def test_the_limit_of_one_retry_says_how_to_raise_it(what):
    with pytest.raises(TaskFailed, match=r"set retries, as in Agent\(…, retries=3\)"):
        ask(picky_about(what))
    assert ask(picky_about(what, retries=3)) == "Done."


def researcher():
    shop = Shop([[("research", {})], "Done."])

    @shop.agent.tool_plain
    async def research() -> None:
        await take(61)

    return shop.agent


@pytest.mark.parametrize("in_workflow", [False, True])
def test_the_timeout_of_a_tool_says_how_to_raise_it(in_workflow):
    def answer_of(app):
        if not in_workflow:
            return app.run(app.add("support", researcher()).ask("Go."))

        @app.workflow
        async def answer() -> str:
            return (await durable(researcher()).run("Go.")).output

        return app.run(answer.submit())

    with pytest.raises(TaskFailed, match=r"the tool 'research' timed out after 60\.0 s; to allow longer") as failed:
        answer_of(App("memory"))
    assert 'App(executor={"use": "standard", "tool_timeout_sec": 600})' in failed.value.reason
    assert answer_of(App("memory", executor={"use": "standard", "tool_timeout_sec": 600})) == "Done."


def test_a_timeout_error_of_the_tool_itself_names_no_setting():
    shop = Shop([[("fetch", {})]])

    @shop.agent.tool_plain
    async def fetch() -> None:
        raise TimeoutError("the bank is slow")

    with pytest.raises(TaskFailed, match=r"TimeoutError: the bank is slow$"):
        ask(shop.agent)
