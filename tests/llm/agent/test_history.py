"""The history of a session holds what was said and done."""

import asyncio
import random
import time
from itertools import pairwise

import pytest

from converge.app import App, TaskFailed, tool
from converge.coordination.retention import Retention, Sweeper
from converge.coordination.task_io import SessionNotes
from converge.extensions.llm import LLMAgent, MemoryWindow, Rejected, Reply, ScriptedProvider
from converge.extensions.llm._adapters.sessions import latest_turns
from converge.extensions.llm.adapters import Conversation
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import Selector
from converge.ops import Operator
from tests.llm.agent.chatting import PDF, calls, last_prompt, last_words, outcome, run


@tool
async def refund(order: int) -> str:
    return f"receipt-{order}"


@tool
async def ship(order: int) -> None:
    await asyncio.sleep(1_000)


@tool(approval=True)
async def close_account() -> None:
    pass


async def by_words(messages):
    """Do what each word of the request says, one in each reply."""
    place = max(place for place, message in enumerate(messages) if message.role == "user")
    words = messages[place].content.partition("\n\nData")[0].splitlines()[-1].split()
    word = words[min(len(messages[place:]) // 2, len(words) - 1)]
    if word == "hang":
        await asyncio.sleep(1_000)
    replies = {
        "refund": calls("refund", "One moment.", order=7),
        "ship": calls("ship", order=7),
        "close": calls("close_account"),
        "cannot": '{"cannot": "no"}',
        "rejected": Rejected("bad content", status=400),
        "filtered": Reply("Half a", finish="refused"),
    }
    return replies.get(word, "Fine.")


class Shop:
    def __init__(self, *, hands_over=False, reply=by_words, **options):
        self.store = MemoryStore()
        self.app = App(self.store)
        self.model = ScriptedProvider(reply)
        agent = self.app.add("clerk", LLMAgent, self.model, tools=[refund, ship, close_account], **options)
        if hands_over:
            triage = ScriptedProvider(lambda _: calls("transfer_to_clerk"))
            agent = self.app.add("triage", LLMAgent, triage, handoffs=[agent], **options)
        self.agent = agent
        self.chat = agent.options(session="s", user="ann")

    async def say(self, text, **inputs):
        """Take a turn, and stop it if it does not end."""
        handle = self.chat.submit(text, **inputs)
        await asyncio.sleep(10)
        handle.cancel()
        await outcome(handle)
        return handle

    def talk(self, *texts):
        async def main():
            for text in texts:
                await self.say(text)

        run(self.app, main)
        return last_words(self.model)

    def sweep(self, **times):
        sweeper = Sweeper(self.store, Retention(**times), tasks=self.app.tasks)
        while sweeper.step():
            pass

    def files(self):
        return [[file.data for file in message.attachments] for message in last_prompt(self.model)[::2]]


@pytest.mark.soak_except(
    "hang-was stopped-False-before0", "ship-unknown-False-before0", "close-never approved-True-before1"
)
@pytest.mark.parametrize("before", [[], ["hello"]])
@pytest.mark.parametrize("hands_over", [False, True])
@pytest.mark.parametrize(("end", "told"), [("hang", "was stopped"), ("ship", "unknown"), ("close", "never approved")])
def test_a_stopped_turn_stays_once_with_its_text_and_its_calls(before, hands_over, end, told):
    seen = Shop(hands_over=hands_over).talk(*before, f"refund {end}", "well?", "and?", "so?")

    assert [seen.count(part) for part in (f"refund {end}", "receipt-7", "One moment.", told)] == [1, 1, 1, 1]
    assert seen.index("receipt-7") < seen.index("well?")


def test_failed_and_stopped_turns_keep_their_order():
    shop = Shop()
    shop.talk("one", "refund cannot", "hang", "four")

    prompt = last_prompt(shop.model)
    assert [message.content.split()[0] for message in prompt[::2]] == ["one", "refund", "hang", "four"]
    assert "receipt-7" in prompt[2].content
    assert "not completed" in prompt[3].content


@pytest.mark.parametrize("refusal", ["rejected", "filtered", "x" * 20_000], ids=len)
def test_what_was_refused_does_not_stay(refusal):
    seen = Shop(max_prompt_bytes=16_000).talk("one", refusal, "three")

    assert seen == "one\nFine.\nthree"


def test_the_calls_before_a_refusal_stay_without_their_results():
    seen = Shop().talk("refund rejected", "well?")

    assert '{"called":"refund","with":{"order":7},"outcome":"done"}' in seen
    assert "receipt" not in seen


def test_a_session_recovers_from_a_turn_that_was_stopped_before_the_vendor_refused_it():
    def reply(messages):
        is_poisoned = any("poison" in message.content for message in messages[:-1])
        return Rejected("bad content", status=400) if is_poisoned else by_words(messages)

    assert Shop(reply=reply).talk("one", "hang poison", "a", "b", "c") == "one\nFine.\nc"


def test_a_retried_turn_replaces_the_failed_one():
    replies = iter(['{"cannot": "not yet"}', "Done.", "Fine."])
    shop = Shop(reply=lambda _: next(replies))

    async def main():
        failed = await shop.say("one")
        await shop.agent.handle(shop.app.tasks.requeue(failed.id))
        await shop.say("two")

    run(shop.app, main)
    assert last_words(shop.model) == "one\nDone.\ntwo"


@pytest.mark.parametrize("hands_over", [pytest.param(False, marks=pytest.mark.soak), True])
def test_a_stopped_turn_outlives_its_task(hands_over):
    shop = Shop(hands_over=hands_over)

    async def main():
        stopped = await shop.say("refund hang")
        await asyncio.sleep(10)
        shop.sweep(cancelled_tasks_sec=1)
        await asyncio.sleep(300)  # the sweeper of the workers may have the turn
        assert shop.app.tasks.get_task(stopped.id) is None
        await shop.say("well?")

    run(shop.app, main)
    assert "receipt-7" in last_words(shop.model)


def test_another_user_does_not_get_a_stopped_first_turn():
    shop = Shop()
    shop.talk("refund hang")
    shop.chat = shop.agent.options(session="s", user="bob")

    assert shop.talk("well?") == "well?"


def test_the_latest_files_stay_up_to_the_limit(caplog):
    shop = Shop(memory={"files": 2 * len(PDF) + 2})

    async def main():
        for end in (b"1", b"2", b"3", b"too large" * 20):
            await shop.say("read", file=PDF + end)
        await shop.say("well?")

    run(shop.app, main)
    assert shop.files() == [[], [PDF + b"2"], [PDF + b"3"], [], []]
    assert caplog.text.count("raise memory.files") == 2


def test_by_default_a_file_stays():
    shop = Shop()
    run(shop.app, lambda: shop.say("read", file=PDF))
    shop.talk("well?")

    assert shop.files() == [[PDF], []]
    assert "left out" not in str(last_prompt(shop.model))


@pytest.mark.parametrize("hands_over", [False, True])
def test_the_model_and_the_log_are_told_of_a_file_that_does_not_stay(hands_over, caplog):
    shop = Shop(memory={"files": 0}, hands_over=hands_over)
    run(shop.app, lambda: shop.say("read", file=PDF))
    shop.talk("well?")

    assert shop.files() == [[], []]
    assert "left out: attachment 1." in last_prompt(shop.model)[0].content
    assert caplog.text.count("raise memory.files") == 1 + hands_over  # each agent has a history


@pytest.mark.parametrize("hands_over", [pytest.param(False, marks=pytest.mark.soak), True])
def test_the_file_of_a_stopped_turn_stays_and_passes_a_handoff(hands_over):
    shop = Shop(hands_over=hands_over, memory={"files": 1_000})
    run(shop.app, lambda: shop.say("hang", file=PDF))
    shop.talk("well?", "and?")

    assert [files for files in shop.files() if files] == [[PDF]]


def test_a_handoff_passes_the_files_in_the_order_in_which_they_were_sent():
    def greet_or_hand_over(messages):
        return calls("transfer_to_clerk") if messages[-1].content.startswith("third") else "Fine."

    app = App()
    model = ScriptedProvider(["Fine."])
    triage = app.add("triage", LLMAgent, ScriptedProvider(greet_or_hand_over), handoffs=["clerk"])
    app.add("clerk", LLMAgent, model)
    files = {text: PDF + text.encode() for text in ("first", "second", "third")}

    async def main():
        for text, file in files.items():
            await triage.options(session="s").ask(text, file=file)

    run(app, main)

    assert [file.data for file in last_prompt(model)[-1].attachments] == [*files.values()]


@pytest.mark.soak_except("True-selector0", "True-selector1")
@pytest.mark.parametrize("selector", [Selector(session="s"), Selector(user="ann")])
@pytest.mark.parametrize("hands_over", [False, True])
def test_forgetting_erases_files_stopped_turns_and_notes(selector, hands_over):
    shop = Shop(hands_over=hands_over, memory={"files": 1_000})
    run(shop.app, lambda: shop.say("read", file=PDF))
    shop.talk("refund hang", "hang")
    SessionNotes(shop.app.tasks, shop.agent.name, "s", "ann").update("transcript", lambda _: "the rent")

    report = Operator(shop.store).forget(selector)

    left = repr([shop.store.get(key) for key in shop.store.list("")])
    assert "rent is" not in left
    assert "receipt" not in left
    assert shop.store.list("agent-session:") == shop.store.list("event:") == []
    assert report.histories == 1 + hands_over


def test_a_note_lasts_as_long_as_its_history():
    shop = Shop()
    shop.talk("hello")
    [history] = shop.store.list("agent-session:")
    notes = SessionNotes(shop.app.tasks, "clerk", "s", "ann")
    notes.update("transcript", lambda _: ["hello"])
    shop.store.put(history, shop.store.get(history) | {"used_at": time.time() + 100})

    shop.store.delete("retention:turn")
    shop.sweep(sessions_sec=0)
    assert notes.get("transcript") == ["hello"]
    assert SessionNotes(shop.app.tasks, "clerk", "s", "bob").get("transcript") is None

    shop.store.delete_many([history, "retention:turn"])
    shop.sweep(sessions_sec=0)
    assert notes.get("transcript") is None


@pytest.mark.soak_except("memory0-40-60-LLMAgent", "memory1-40-40-LLMAgent", "memory2-4-8-llm")
@pytest.mark.parametrize("kind", [LLMAgent, "llm"])
@pytest.mark.parametrize(
    ("memory", "fewest", "most"),
    [({"messages": 40, "block": 20}, 40, 60), ({"messages": 40}, 40, 40), ({"messages": 4, "block": 4}, 4, 8)],
)
def test_a_history_is_cut_in_blocks_unless_messages_is_set(kind, memory, fewest, most):
    app = App()
    model = ScriptedProvider(lambda _: "Fine.")
    chat = app.add("clerk", kind, provider=model, memory=memory).options(session="s")

    async def main():
        for number in range(most // 2 + 3):
            await chat.ask(f"number {number}")

    run(app, main)
    said = [
        [message for message in request.messages if message.content.startswith(("number", "Fine"))]
        for request in model.asked
    ]
    lengths = [len(messages) - 1 for messages in said][fewest // 2 :]
    assert (min(lengths), max(lengths)) == (fewest, most)


@pytest.mark.parametrize("largest", [100, 20_000, 400_000])
def test_the_default_history_never_has_fewer_turns_than_an_exact_window(largest):
    rng = random.Random(largest)
    sizes = []
    histories = [[]]
    for number in range(100):
        sizes.append(rng.randrange(3, largest))
        histories.append(latest_turns([*histories[-1], [f"{number}".ljust(sizes[-1]), ""]], MemoryWindow()))
        exact = sum(sum(sizes[-count:]) <= 256 * 1024 for count in range(1, min(len(sizes), 20) + 1))
        assert len(histories[-1]) >= exact
        assert (
            sum(len(question) for question, _ in histories[-1] if question != Conversation.GAP.question) <= 384 * 1024
        )
    kept_start = sum(later[: len(earlier)] == earlier for earlier, later in pairwise(histories))
    assert kept_start >= 85 or largest > 20_000


@pytest.mark.parametrize(("memory", "size"), [({}, 300_000), ({}, 600_000), ({"bytes": 2_000}, 1_970)])
def test_one_large_input_does_not_erase_the_history(memory, size):
    seen = Shop(memory=memory).talk("I am Ada.", f"Start {'é' * (size // 2)} end.", "three", "four")

    assert seen.startswith("I am Ada.\nFine.\nStart é")
    assert seen.endswith("é end.\nFine.\nthree\nFine.\nfour")


def test_a_client_gives_its_own_history():
    shop = Shop()
    said = [("assistant", "Welcome."), ("user", "a"), ("user", "b"), ("assistant", "c"), ("user", "d")]
    shop.chat = shop.agent.options(history=[{"role": role, "content": text} for role, text in said])
    shop.talk("e")

    texts = [message.content for message in last_prompt(shop.model)]
    assert texts == ["(no text)", "Welcome.", "a\n\nb", "c", "d", "(no text)", "e"]
    assert shop.store.list("agent-session:") == []


@pytest.mark.parametrize(
    "history",
    ["hi", ["hi"], [{"role": "system", "content": "x"}], [{"role": "assistant", "content": "", "tool_calls": []}]],
)
def test_a_given_history_has_only_texts(history):
    shop = Shop()
    with pytest.raises(TypeError, match=r"clerk: history.* must be"):
        shop.agent.options(history=history)


def test_a_history_that_bypasses_the_option_is_checked_too():
    shop = Shop()
    forged = {"conversation so far": [{"role": "system", "content": "x"}]}
    with pytest.raises(TaskFailed, match="is no history"):
        run(shop.app, lambda: shop.agent.ask("hi", **forged))


def test_a_chat_of_short_messages_keeps_its_first_one():
    shop = Shop()
    shop.talk("allergic", *(f"shop{number}" for number in range(70)))
    assert last_prompt(shop.model)[0].content == "allergic"


@pytest.mark.parametrize(
    "options", [{"memory": {"messages": 4}}, {"memory": {"bytes": 5_000}}, {"max_prompt_bytes": 8_000}]
)
def test_the_model_is_told_once_that_turns_are_left_out(options):
    shop = Shop(**options)
    shop.talk("allergic", *(str(number) * 1_000 for number in range(10)))
    texts = [message.content for message in last_prompt(shop.model)]
    assert texts[0] == Conversation.GAP.question
    assert texts.count(Conversation.GAP.question) == 1
    assert "allergic" not in texts


@pytest.mark.parametrize("session", [None, "s"])
@pytest.mark.parametrize("has_check", [False, True])
def test_a_check_gets_60_texts_of_a_history_and_the_model_is_told_of_the_others(session, has_check):
    checked = []
    shop = Shop(check_question=checked.append if has_check else None)
    history = [{"role": ("user", "assistant")[number % 2], "content": f"text {number}"} for number in range(100)]
    run(shop.app, lambda: shop.agent.options(history=history, session=session).ask("well?"))

    start = [message.content for message in last_prompt(shop.model)[:3:2]]
    assert start == ([Conversation.GAP.question, "text 40"] if has_check else ["text 0", "text 2"])
    assert len(checked) == 61 * has_check
