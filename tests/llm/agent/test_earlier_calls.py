"""A later turn of a chat sees the calls of earlier turns: which, for whom, and when they give way."""

import json

import pytest

from converge.app import App, TaskFailed, recall, remember, tool
from converge.extensions.llm import (
    ChatMessage,
    FallbackProvider,
    OpenAIProvider,
    RecordingProvider,
    Reply,
    ScriptedProvider,
    ToolCall,
    retrying,
)
from converge.extensions.storage.memory import MemoryStore
from converge.testing.llm import Answer
from tests.llm.agent.obeying import Obeying, chat, read_log, track

PNG = b"\x89PNG\r\n\x1a\n" + bytes(20)


@pytest.fixture
def vendor():
    with Obeying() as vendor:
        yield vendor


@pytest.fixture
def store():
    return MemoryStore()


def stored_history(store):
    [state] = [record["state"] for record in map(store.get, store.list()) if "before" in (record or ())]
    return repr(state)


# -- what is kept


async def test_a_result_is_kept_as_the_model_has_read_it_and_an_error_without_hidden_inputs(vendor, store):
    @tool
    async def orders(customer: int) -> dict:
        """List the orders."""
        return {"euros": 42, "street": "42 Mill Lane"}

    @tool
    async def account(token: str) -> dict:
        """Show the account."""
        raise PermissionError(f"/bot{token}/send has failed")

    inputs = {"customer": 42, "token": "s3cret-token"}
    options = {"tools": [orders, account], "hidden": [*inputs], "inputs": inputs}
    await chat(vendor.provider(), store, "orders()", "account()", "Thanks.", **options)
    listed, failed = (json.loads(call.result) for call in vendor.prompts[-1].calls)
    assert listed == {"euros": 42, "street": "42 Mill Lane"}
    assert failed == {"error": "PermissionError: /bot<hidden>/send has failed"}
    assert "s3cret" not in stored_history(store)


async def test_files_and_the_results_of_recall_are_not_kept(vendor, store):
    @tool
    async def photo() -> list:
        """Show the parcel."""
        return ["the parcel", PNG]

    questions = "recall() photo()", "Thanks."
    await chat(vendor.provider(), store, *questions, tools=[photo, recall, remember])
    [call] = vendor.prompts[-1].calls
    assert (call.name, json.loads(call.result)) == ("photo", ["the parcel", "(image/png, not kept)"])
    assert "base64" not in vendor.last_request


@pytest.mark.quick
async def test_a_failed_call_is_kept_and_a_refused_one_is_not(vendor, store):
    @tool
    async def refund(order: int) -> str:
        """Pay an order back."""
        raise ValueError("it is paid already")

    await chat(vendor.provider(), store, "refund(4) unknown(5)", "Thanks.", tools=[refund])
    [call] = vendor.prompts[-1].calls
    assert "it is paid already" in json.loads(call.result)["error"]


async def test_a_result_that_was_cut_in_its_turn_names_no_reader_later(vendor, store):
    await chat(vendor.provider(), store, "read_log(30000) track(1)", "Thanks.", max_prompt_bytes=20_000)
    log, order = vendor.prompts[-1].calls
    assert (log.result[:11], log.result[-9:], order.result) == ("start-30000", "end-30000", '{"card":"card-1"}')
    assert "left out" in log.result
    assert "read_result" not in vendor.last_request


async def test_false_leaves_the_calls_out_of_the_prompt_and_the_session(vendor, store):
    await chat(vendor.provider(), store, "track(1)")
    assert "card-1" in stored_history(store)
    await chat(vendor.provider(), store, "track(2)", "Thanks.", memory={"tool_calls": False})
    assert vendor.last_words == ["track(1)", "Done.", "track(2)", "Done.", "Thanks."]
    assert "card-" not in vendor.last_request + stored_history(store)


async def test_true_has_the_calls_only_as_a_text(vendor, store):
    await chat(vendor.provider(), store, "track(1)", "Thanks.", memory={"tool_calls": True})
    assert vendor.last_orders == []
    assert "card-1" in vendor.last_words[0]


# -- which providers get them


class Redacting:
    """A user's wrapper, which could not redact what it does not see."""

    def __init__(self, provider):
        self.provider = provider
        self.model = provider.model

    async def complete(self, messages, **options):
        return await self.provider.complete(messages, **options)


class Subclass(OpenAIProvider):
    pass


@pytest.mark.parametrize(
    ("chain", "orders"),
    [
        (lambda vendor: retrying(FallbackProvider([vendor.provider(), vendor.provider()])), [1]),
        (lambda vendor: Redacting(vendor.provider()), []),
        (lambda vendor: retrying(Redacting(vendor.provider())), []),
        (lambda vendor: FallbackProvider([vendor.provider(), Redacting(vendor.provider())]), []),
        (lambda vendor: vendor.provider(kind=Subclass), []),
    ],
    ids=["ours", "wrapper", "inner wrapper", "one fallback", "subclass"],
)
async def test_only_a_chain_of_our_own_providers_gets_earlier_calls(vendor, store, chain, orders):
    await chat(vendor.provider(), store, "track(1)")
    await chat(chain(vendor), store, "Thanks.")
    assert vendor.last_orders == orders


async def test_a_scripted_model_gets_only_the_words(store):
    prompts = []

    def reply(messages):
        prompts.append(list(messages))
        is_asked = messages[-1].content == "Where?"
        return Reply("", (ToolCall("1", "track", {"order": 1}),)) if is_asked else "Done."

    await chat(ScriptedProvider(reply), store, "Where?", "Thanks.")
    words = [ChatMessage("user", "Where?"), ChatMessage("assistant", "Done."), ChatMessage("user", "Thanks.")]
    assert prompts[-1] == words


async def test_a_recording_has_the_words_while_its_vendor_gets_the_calls(vendor, tmp_path):
    file = tmp_path / "chat.jsonl"
    await chat(RecordingProvider(vendor.provider(), file), MemoryStore(), "track(1)", "Thanks.")
    assert vendor.last_orders == [1]
    assert "card-1" not in file.read_text().splitlines()[-1]
    replay = RecordingProvider(None, file)
    assert await chat(replay, MemoryStore(), "track(1)", "Thanks.") == "Done."
    replay.assert_consumed()


# -- who may see them


@pytest.mark.guarantee("An earlier result of a")
async def test_a_user_gets_no_result_from_before_the_session_was_hers(vendor, store):
    await chat(vendor.provider(), store, "track(1)", user=None)
    await chat(vendor.provider(), store, "track(2)", "Thanks.")
    assert vendor.last_orders == [2]


@pytest.mark.guarantee("An earlier result of a")
@pytest.mark.parametrize(
    "narrowed",
    [{"options": {"may": ["read_log"]}}, {"executor": {"use": "standard", "tool_allowlist": ["read_log"]}}],
    ids=["grant", "allowlist"],
)
async def test_a_result_is_shown_only_while_its_tool_may_be_used(vendor, store, narrowed):
    await chat(vendor.provider(), store, "track(1) read_log(2)")
    await chat(vendor.provider(), store, "Thanks.", **narrowed)
    assert vendor.last_orders == [2]
    await chat(vendor.provider(), store, "Thanks.")
    assert vendor.last_orders == [1, 2]


@pytest.mark.parametrize(("method", "name"), [("forget_user", "ann"), ("forget_session", "one")])
async def test_forgetting_erases_the_results(vendor, store, method, name):
    await chat(vendor.provider(), store, "track(1)", "Thanks.", "Bye.")
    app = App(store)
    async with app:
        getattr(app.tasks, method)(name)
    assert "card-1" not in repr([store.get(key) for key in store.list()])


async def test_a_history_that_replaces_the_session_has_no_calls(vendor, store):
    await chat(vendor.provider(), store, "track(1)")
    history = [{"role": "user", "content": "track(1)"}, {"role": "assistant", "content": "Done."}]
    await chat(vendor.provider(), store, "Thanks.", options={"history": history})
    assert "card-1" not in vendor.last_request + stored_history(store)


# -- calls give way before words

LOGS = [f"read_log({size})" for size in range(1_000, 1_020)]


@pytest.mark.guarantee("An earlier result of a")
@pytest.mark.parametrize(
    "limit",
    [{"memory": {"bytes": 16_000}}, {"max_prompt_bytes": 16_000}, {"max_prompt_bytes": 60_000, "long_tasks": True}],
    ids=["history", "prompt", "long task"],
)
async def test_the_oldest_turns_lose_their_calls_several_at_once_and_keep_their_words(vendor, store, limit):
    await chat(vendor.provider(), store, *LOGS, **limit)
    assert vendor.last_words[::2] == LOGS
    first_orders = [prompt.calls[0].arguments["order"] for prompt in vendor.prompts[1:]]
    assert vendor.last_orders == [*range(first_orders[-1], 1_020)]
    assert 5 <= len(vendor.last_orders) <= 16
    assert len(set(first_orders)) <= 4  # each change costs the vendor's cache
    assert max(len(json.dumps(prompt.body["messages"])) for prompt in vendor.prompts) < 16_000 * 1.4  # with its JSON


LONG = {"max_prompt_bytes": 60_000, "long_tasks": True}  # earlier turns get about 14 kB


def logs(count, size):
    return " ".join(f"read_log({size + number})" for number in range(count))


async def test_a_long_task_shortens_a_turn_that_does_not_fit_and_the_session_keeps_it_whole(vendor, store, caplog):
    await chat(vendor.provider(), store, f"track(1) {logs(6, 3_000)}", "track(2)", "Thanks.", **LONG)
    order, *shortened, _ = vendor.prompts[-1].calls
    assert order.result == '{"card":"card-1"}'
    assert [(log.result[:10], log.result[-8:]) for log in shortened] == [
        (f"start-{size}", f"end-{size}") for size in range(3_000, 3_006)
    ]
    assert all("left out" in log.result for log in shortened)
    assert len({prompt.calls[1].result for prompt in vendor.prompts[2:]}) == 1  # a change costs the vendor's cache
    assert caplog.text.count("only a part of the calls and results") == 1
    assert "left out" not in stored_history(store)


async def test_a_long_task_sends_a_turn_that_fits_whole_beside_those_that_do_not(vendor, store):
    await chat(vendor.provider(), store, logs(2, 4_500), logs(4, 5_000), logs(4, 6_000), "Thanks.", **LONG)
    is_whole = ["left out" not in call.result for call in vendor.prompts[-1].calls]
    assert is_whole == [True] * 2 + [False] * 8


async def test_a_long_task_drops_the_largest_calls_of_a_turn_if_shorter_results_are_not_enough(store):
    @tool
    async def write(order: int, text: str) -> str:
        """Write a page."""
        return "written"

    pages = [ToolCall("", "write", {"order": order, "text": "x" * 2_000}) for order in range(2, 12)]
    answers = iter([Answer("", (ToolCall("", "track", {"order": 1}), *pages)), Answer("Done."), Answer("Welcome.")])
    with Obeying(lambda _prompt: next(answers)) as vendor:
        await chat(vendor.provider(), store, "Write.", "Thanks.", tools=[track, write], **LONG)
    assert vendor.last_orders == [1, 9, 10, 11]


async def test_a_known_context_takes_no_rejected_request(vendor, store):
    await chat(vendor.provider(context_tokens=8_000), store, *LOGS)
    assert vendor.last_words[::2] == LOGS
    assert 1_018 in vendor.last_orders
    assert 1_000 not in vendor.last_orders


async def test_a_file_of_the_user_stays_longer_than_calls(vendor, store):
    settings = {"memory": {"files": 1_000}}
    provider = vendor.provider(context_tokens=8_000)
    await chat(provider, store, "Hello.", **settings)
    await chat(provider, store, "Look.", inputs={"photo": PNG}, **settings)
    await chat(provider, store, *LOGS, **settings)
    assert all("base64" in json.dumps(prompt.body) for prompt in vendor.prompts[1:])


async def test_a_full_context_costs_the_older_calls_and_no_words(vendor, store):
    words = [f"{'Please. ' * 100}\n\n{question}" for question in LOGS[:8]]
    await chat(vendor.provider(), store, *words)
    too_long = "This model's maximum context length is 3000 tokens"
    vendor.complaint = lambda body: too_long if len(json.dumps(body)) > 12_000 else None
    await chat(vendor.provider(), store, "Thanks.", "Bye.")
    assert vendor.last_words[::2] == [*words, "Thanks.", "Bye."]
    assert vendor.last_orders == [1_006, 1_007]
    assert len(vendor.refusals) == 2  # in the first of the two turns


async def test_a_rejected_request_is_sent_once_without_them_and_the_session_drops_them(vendor, store, caplog):
    await chat(vendor.provider(), store, "track(1)")
    vendor.complaint = lambda body: "Invalid content" if "card-1" in json.dumps(body) else None
    await chat(vendor.provider(), store, "track(2)", "Thanks.")
    assert (vendor.refusals, vendor.last_orders) == (["Invalid content"], [2])
    assert "sent again without the calls of earlier turns" in caplog.text


async def test_the_session_keeps_them_if_they_were_not_the_reason(vendor, store):
    await chat(vendor.provider(), store, "track(1)")
    vendor.complaint = lambda body: "Invalid content" if "rude" in json.dumps(body) else None
    with pytest.raises(TaskFailed, match="Invalid content"):
        await chat(vendor.provider(), store, "Something rude.")
    await chat(vendor.provider(), store, "Sorry.")
    assert (len(vendor.refusals), vendor.last_orders) == (2, [1])


async def test_the_session_drops_them_once_a_filter_has_stopped_two_turns(vendor, store):
    await chat(vendor.provider(), store, "track(1)")
    vendor.model = lambda prompt: Answer("No.", finish="refused") if prompt.calls else Answer("Done.")
    for _ in range(2):
        with pytest.raises(TaskFailed):
            await chat(vendor.provider(), store, "Thanks.")
    assert await chat(vendor.provider(), store, "Thanks.", "Bye.") == "Done."


@pytest.mark.parametrize(
    "tight",
    [
        {"options": {"budget": {"tokens": 4_000}}},
        {"options": {"budget": {"tokens": 4_000, "per": 3_600}}},
        {"options": {"budget": {"money": 0.004}}, "budget": {"input_price": 1, "output_price": 1}},
        {"budget": {"tokens": 15_000}},  # of which the first turns have used 11,000
    ],
    ids=["task", "user", "money", "agent"],
)
async def test_calls_give_way_before_a_budget_refuses_a_request(vendor, store, tight):
    await chat(vendor.provider(), store, "read_log(20000)", "track(1)", budget={"tokens": 10**6})
    assert await chat(vendor.provider(), store, "track(2)", **tight) == "Done."
    assert vendor.last_orders == [1, 2]
    await chat(vendor.provider(), store, "Thanks.", options={"budget": {"tokens": 100_000}})
    assert vendor.last_orders == [20_000, 1, 2]


async def test_a_result_that_no_request_can_afford_takes_no_older_one_with_it(vendor, store, caplog):
    await chat(vendor.provider(), store, "track(1)", "read_log(60000)")
    await chat(vendor.provider(), store, "track(2)", options={"budget": {"tokens": 40_000}})
    assert vendor.last_orders == [1, 2]
    assert caplog.text.count("too much of a budget") == 1


async def test_a_model_is_not_told_which_server_has_rejected_a_file(vendor, store):
    @tool
    async def photo() -> bytes:
        """Show the parcel."""
        return PNG

    vendor.complaint = lambda body: "Invalid image" if "base64" in json.dumps(body) else None
    await chat(vendor.provider(), store, "photo()", tools=[photo])
    assert "Invalid image" in vendor.last_request
    assert "127.0.0.1" not in vendor.last_request


# -- a text result


@pytest.mark.parametrize(
    ("result", "sent"),
    [
        ('say "hi"\r\n\tC:\\users\\new', 'say "hi"\r\n\tC:\\users\\new'),
        ("Grüße \\u00e4", "Grüße \\u00e4"),
        ("", '""'),
        (" \n", '" \\n"'),
        ("a\rb", '"a\\rb"'),
        ("a\bb", '"a\\bb"'),
        ("a\u2028b", '"a\\u2028b"'),
        (["a\nb"], '["a\\nb"]'),
        (None, "null"),
    ],
)
async def test_a_vendor_gets_a_text_as_it_is_unless_it_is_empty_or_has_hidden_characters(vendor, store, result, sent):
    @tool
    async def look() -> object:
        """Look."""
        return result

    await chat(Redacting(vendor.provider()), store, "look()", tools=[look])
    assert vendor.prompts[-1].calls[0].result == sent


async def test_a_result_in_a_message_of_the_user_stays_quoted(vendor, store):
    replies = iter(['{"name": "read_log", "arguments": {"order": 1}}', '{"result": "Done."}'])
    vendor.model = lambda _prompt: Answer(next(replies))
    await chat(vendor.provider(), store, "Read.", tools=[read_log, track], native_calls=False)
    assert vendor.last_words[-1].startswith('read_log returned "start-1 x end-1"')


async def test_a_provider_that_no_agent_calls_sends_a_result_unchanged(vendor):
    call = ChatMessage("assistant", "", (ToolCall("c", "look", {}),))
    provider = vendor.provider()
    await provider.complete([ChatMessage("user", "Hi."), call, ChatMessage("tool", '"a\\nb"', tool_call_id="c")])
    await provider.aclose()
    assert vendor.prompts[-1].calls[0].result == '"a\\nb"'
