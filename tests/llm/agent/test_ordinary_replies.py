"""A long reply, or a few refused calls in a row, end no task."""

import pytest

from converge.app import App, TaskFailed, tool
from converge.extensions.llm import Reply, ScriptedProvider, ToolCall
from converge.extensions.storage.memory import MemoryStore
from converge.testing.llm import Answer
from tests.llm.agent.obeying import Obeying, chat, track

PAGE = "<p>One more pot of tea.</p>\n" * 1_000  # 7,000 tokens


def limit_of(body):
    return body.get("max_completion_tokens") or body["max_tokens"]


class Author(Obeying):
    """Its model writes `PAGE` if the limit allows that, and a short page once it is told to be brief."""

    def __init__(self):
        super().__init__(self._reply)
        self.written = []

    def _reply(self, prompt):
        if prompt.calls:
            return Answer("Done.")
        if "be brief" in prompt.parts[-1].text:
            return Answer("", (ToolCall("", "write", {"text": "short"}),))
        if limit_of(prompt.body) < 7_000:
            return Answer("Here it is:", output_tokens=limit_of(prompt.body), finish="length")
        return Answer("", (ToolCall("", "write", {"text": PAGE}),), output_tokens=7_000)

    async def write_page(self, provider=None, store=None, questions=("Write.",), **settings):
        @tool
        async def write(text: str) -> str:
            """Save a page."""
            self.written.append(text)
            return "saved"

        await chat(provider or self.provider(), store or MemoryStore(), *questions, tools=[write], **settings)

    @property
    def limits(self):
        return [limit_of(prompt.body) for prompt in self.prompts]


@pytest.fixture
def author():
    with Author() as author:
        yield author


async def test_a_cut_reply_is_asked_for_again_and_only_its_task_keeps_the_higher_limit(author):
    await author.write_page(questions=["Write.", "Thanks."])
    assert (author.written, author.limits) == ([PAGE], [4_096, 16_384, 16_384, 4_096])
    assert author.prompts[0].body["messages"] == author.prompts[1].body["messages"]


async def test_the_step_of_the_reply_has_the_tokens_of_both_requests(author):
    store = MemoryStore()
    await author.write_page(store=store)
    assert f"'output_tokens': {4_096 + 7_000}" in repr([store.get(key) for key in store.list("journal:")])


async def test_a_limit_that_the_user_has_set_stays(author):
    await author.write_page(max_output_tokens=4_096)
    await author.write_page(author.provider(max_output_tokens=4_096))
    assert (author.written, set(author.limits)) == (["short", "short"], {4_096})


@pytest.mark.parametrize(
    "tight",
    [
        {"options": {"budget": {"tokens": 8_000}}},
        {"options": {"budget": {"money": 0.01}}, "budget": {"input_price": 1, "output_price": 1}},
        {"budget": {"tokens": 8_000}},
    ],
    ids=["task", "money", "agent"],
)
async def test_a_model_is_told_to_be_brief_if_a_budget_allows_no_longer_reply(author, tight):
    await author.write_page(**tight)
    assert (author.written, len(author.limits)) == (["short"], 3)


async def test_a_small_context_allows_no_longer_reply(author):
    await author.write_page(author.provider(context_tokens=16_000))
    assert (author.written, author.limits) == (["short"], [4_096] * 3)


@pytest.mark.parametrize(
    ("most", "complaint", "written", "limits"),
    [
        (8_192, "max_tokens is too large", PAGE, [4_096, 8_192, 8_192]),
        pytest.param(4_096, "max_tokens is too large", "short", [4_096] * 3, marks=pytest.mark.soak),
        (4_096, "Bad request", "short", [4_096] * 3),
    ],
    ids=["lower", "none", "no reason"],
)
async def test_a_vendor_that_rejects_the_higher_limit_fails_no_task(author, most, complaint, written, limits):
    author.complaint = lambda body: complaint if limit_of(body) > most else None
    await author.write_page(author.provider("a-new-model"))
    assert (author.written, author.limits) == ([written], limits)


@pytest.mark.parametrize(("model", "limit"), [("gpt-5.4-mini", 16_384), ("my-own", 4_096)])
async def test_another_provider_is_asked_for_a_longer_reply_only_if_its_model_is_known(model, limit):
    provider = ScriptedProvider([Reply("It begins", finish="length"), "Done."], model=model)
    await chat(provider, MemoryStore(), "Write.")
    assert [request.max_output_tokens for request in provider.asked] == [4_096, limit]


# -- refused calls

GOOD = Reply("", (ToolCall("1", "track", {"order": 1}),))
NO_OBJECT = Reply("", (ToolCall("1", "track", None, "{"),))
UNKNOWN = Reply("", (ToolCall("1", "trace", {"order": 1}),))


async def run_script(*replies, **settings):
    """Return the answer, or why the task has failed, and the number of replies that the model has given."""
    left = [*replies]
    app = App("memory")
    desk = app.add("desk", "llm", model=ScriptedProvider(lambda _: left.pop(0)), tools=[track], **settings)
    async with app:
        try:
            answer = await desk.ask("Go.")
        except TaskFailed as failed:
            answer = failed.reason
    return answer, len(replies) - len(left)


async def test_five_replies_in_a_row_may_have_only_refused_calls():
    five = [NO_OBJECT, UNKNOWN, NO_OBJECT, UNKNOWN, NO_OBJECT]
    assert await run_script(*five, GOOD, *five, "Done.") == ("Done.", 12)
    reason, count = await run_script(*five, NO_OBJECT, "Done.")
    assert ("not a JSON object" in reason, count) == (True, 6)


@pytest.mark.parametrize("corrections", [0, 1, 2])
async def test_corrections_that_the_user_has_set_stay(corrections):
    reason, count = await run_script(*[UNKNOWN] * 5, corrections=corrections)
    assert ("no usable reply" in reason, count) == (True, corrections + 1)


async def test_other_unusable_replies_are_still_corrected_once():
    assert (await run_script("", "", "Done."))[1] == 2
    wrong_result = Reply("", (ToolCall("1", "report", {"result": "many"}),))
    assert (await run_script(wrong_result, wrong_result, "Done.", result={"type": "integer"}))[1] == 2
