"""The examples of the guide to queries and updates do what the page says."""

import asyncio

import pytest

from converge.app import AnswerFailed
from tests.docs.reader import ROOT, blocks_of

pytestmark = pytest.mark.quick

DAY = 86_400


def example(name, *replacements):
    (text,) = [block.text for block in blocks_of(ROOT / "docs/talking.md") if block.text.startswith(f"# {name}\n")]
    for old, new in replacements:
        assert old in text
        text = text.replace(old, new)
    names = {"__name__": __name__}
    exec(text, names)
    return names


def test_the_first_item_comes_while_the_workflow_waits():
    names = example("checkout.py")
    assert names["app"].run(asyncio.to_thread(names["reserve"])) == "reserved"


async def test_a_coroutine_waits_for_the_first_item(converge_sandbox):
    names = example("checkout.py")
    async with names["app"]:
        handle = names["checkout"].submit()
        assert await anext(aiter(handle.stream())) == (1, "reserved")
        assert not names["checkout"].handle(handle.id).status().is_final


async def join_at_the_end(*replacements):
    """Return the reply and the result, if the invitation is still being sent when the party ends."""
    names = example("party.py", ("sleep(0.1)", "sleep(30)"), ("days=1", "seconds=5"), *replacements)
    async with names["app"]:
        handle = await names["party"].submit().stored()
        await asyncio.sleep(3 * DAY - 10)
        return await handle.ask("join", "Ann"), await handle


async def test_the_lock_lets_a_running_function_finish(converge_sandbox):
    assert await join_at_the_end() == (1, ["Ann"])


async def test_a_bare_cancel_cuts_the_function_off(converge_sandbox):
    with pytest.raises(AnswerFailed):
        await join_at_the_end(("async with lock:  #", "if True:  #"))
