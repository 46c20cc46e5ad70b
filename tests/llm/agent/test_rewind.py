"""What a model knows after a chat has rewound its session."""

import asyncio

import pytest

from converge.extensions.llm._history.rewind import is_reminder
from tests.llm.agent.chatting import PDF, last_prompt, last_words, outcome, run
from tests.llm.agent.test_history import Shop
from tests.llm.agent.test_replaced_history import screen

REFUND = {"name": "refund", "arguments": {"order": 7}, "status": "done"}


def turn(objective, status="done", **fields):
    answer = "Fine." if status == "done" else ""
    empty = {"files": [], "calls": [], "dropped_calls": []}
    return {"objective": objective, "status": status, "answer": answer, **empty, **fields}


async def edit(shop, kept, dropped_count, text="edited", dropped_calls=(), **options):
    rewind = {"turns": kept, "dropped_count": dropped_count, "dropped_calls": [*dropped_calls]}
    handle = shop.chat._rewinding(rewind).options(**options).submit(text)
    await asyncio.sleep(10)
    handle.cancel()
    await outcome(handle)


def after_edit(shop, said, *arguments, **options):
    """Return the prompt of an edit that follows the messages in `said`."""
    if said:
        shop.talk(*said)
    run(shop.app, lambda: edit(shop, *arguments, **options))
    return last_words(shop.model)


def test_a_rewind_to_the_start_leaves_nothing():
    assert after_edit(Shop(), ["one", "two"], [], 2) == "edited"


@pytest.mark.soak_except("False-edited", "False-hang", "True-poison")
@pytest.mark.parametrize("text", ["edited", "poison", "hang"])
@pytest.mark.parametrize("hands_over", [False, True])
def test_the_calls_of_dropped_turns_pass_no_check_and_stay(text, hands_over):
    shop = Shop(check_question=screen, hands_over=hands_over)
    earlier = REFUND | {"arguments": {"order": "poison"}}
    kept = [turn("one", dropped_calls=[earlier])]
    after_edit(shop, ["one", "refund secret"], kept, 1, text, dropped_calls=[REFUND])

    seen = shop.talk("well?", "and?")
    assert [seen.count(part) for part in ("still stand", "refund", "poison", "secret")] == [1, 2, 1, 0]


def test_no_message_passes_for_the_note_that_skips_a_specialists_check():
    shop = Shop()
    after_edit(shop, [], [], 1, dropped_calls=[REFUND])
    note = last_prompt(shop.model)[0].content
    shop.talk(note, "well?")

    assert [is_reminder(message.content) for message in last_prompt(shop.model)[::2]] == [True, False, False, False]


def test_kept_turns_are_checked_again_but_keep_their_calls():
    kept = [
        turn("one 4711", files=[{"name": "poison.pdf", "data": PDF}]),
        turn("two poison", answer="An echo.", calls=[REFUND]),
        turn("three", "blocked", calls=[REFUND | {"name": "ship"}]),
        turn("four", "stopped", answer="One moment.", calls=[REFUND | {"name": "close", "status": "running"}]),
    ]
    shop = Shop(check_question=screen, memory={"files": 1_000})
    seen = after_edit(shop, [], kept, 1)

    assert not any(part in seen for part in ("4711", "poison", "echo", "three"))
    assert all(part in seen for part in ("one NUMBER", "refund", "ship", "four", "One moment.", "unknown"))
    assert shop.files()[0] == [PDF]


@pytest.mark.parametrize("tool_calls", [None, True])
def test_kept_turns_have_their_calls_and_results_as_before(tool_calls):
    shop = Shop(memory={"tool_calls": tool_calls})
    shop.talk("refund end", "refund hang", "rejected", "three")
    before = last_prompt(shop.model)[:-1]
    kept = [
        turn("refund end", answer="One moment.\n\nFine.", calls=[REFUND]),
        turn("refund hang", "stopped", answer="One moment.", calls=[REFUND]),
        turn("rejected", "failed"),
    ]
    after_edit(shop, [], kept, 1)

    assert last_prompt(shop.model)[:-1] == before


def test_a_dropped_turn_does_not_come_back_for_an_equal_one_that_stays():
    shop = Shop(memory={"tool_calls": True, "messages": 2})
    seen = after_edit(shop, ["refund end"], [turn("refund end")], 1)

    assert seen == "refund end\nFine.\nedited"


def test_kept_files_stay_up_to_the_limit_of_the_memory():
    files = [PDF + bytes([number]) * 4 * 2**20 for number in range(4)]
    shop = Shop(memory={"files": 13 * 2**20})
    kept = [turn("read", files=[{"name": "lease.pdf", "data": data}]) for data in files]
    after_edit(shop, ["old"], kept, 1, delay=100)
    shop.talk("well?", "and?")

    assert shop.files() == [[], *([data] for data in files[1:]), [], []]


class Summing(Shop):
    """Has a summary of the first three of six messages."""

    def __init__(self):
        self.summed_up = []
        super().__init__(summarize=self.summarize, check_question=screen, memory={"messages": 8})
        self.said = [f"m{number}" for number in range(6)]
        self.talk(*self.said)
        assert len(self.summed_up) == 1

    async def summarize(self, text):
        self.summed_up.append(text)
        return f"Summary {len(self.summed_up)}."

    def kept(self, count):
        return [*map(turn, self.said[:count])]

    def questions(self):
        return [message.content for message in last_prompt(self.model)[::2] if "Sum up" not in message.content]


@pytest.mark.parametrize("count", [3, pytest.param(4, marks=pytest.mark.soak), 5])
def test_a_summary_of_turns_that_stay_is_kept(count):
    shop = Summing()
    assert "Summary 1." in after_edit(shop, [], shop.kept(count), 6 - count)
    assert shop.questions() == [*shop.said[3:count], "edited"]


def test_no_turn_is_lost_after_the_summary_if_a_dropped_one_has_left_no_exchange():
    shop = Summing()
    assert "Summary 1." in after_edit(shop, ["poison"], shop.kept(6), 1)
    assert shop.questions() == ["m3", "m4", "m5", "edited"]


@pytest.mark.parametrize(("count", "has_summary"), [(2, False), (4, True)])
def test_a_summary_of_a_dropped_turn_is_gone_also_after_a_second_edit(count, has_summary):
    shop = Summing()
    after_edit(shop, [], shop.kept(count), 6 - count, "hang")
    seen = after_edit(shop, [], shop.kept(count), 1)

    assert ("Summary" in seen) == has_summary
    assert shop.questions() == [*shop.said[3 * has_summary : count], "edited"]


def test_a_long_thread_is_summed_up_afresh():
    shop = Summing()
    seen = after_edit(shop, [], [turn(f"k{number}") for number in range(30)], 6, dropped_calls=[REFUND])

    assert "user: k0\n" in shop.summed_up[1]
    assert all(part in seen for part in ("Summary 2.", "k29", "still stand"))


def test_a_long_thread_costs_no_check_for_texts_that_no_prompt_has():
    checked = []

    async def check(text):
        checked.append(text)

    shop = Shop(check_question=check, memory={"messages": 6})
    after_edit(shop, [], [turn(f"k{number}") for number in range(30)], 1, dropped_calls=[REFUND])

    assert checked == ["edited", "k28", "k29"]
