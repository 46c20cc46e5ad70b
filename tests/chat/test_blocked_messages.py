"""A message that a check has blocked is in no record, and its chat goes on."""

import asyncio
import threading
import time
from types import SimpleNamespace

import agents
import pytest

from converge.app import App
from converge.chat import chat_api
from converge.core.errors import ConvergeError
from converge.extensions.llm import Blocked, ScriptedProvider
from converge.inspection import Selector, StoreView
from tests.agent_contract import conftest  # noqa: F401  # keeps the frameworks offline
from tests.agent_contract.desk import Desk
from tests.chat.pages import assemble, events_in, serving, shown
from tests.chat.threads import PNG, Client, login, message, upload
from tests.dashboard.browser import wait_until

CARD = "4111 1111 1111 1111"
NOT_KEPT = "(This message was blocked, and was not kept.)"


def records_with_card(store):
    return [(key, store.get(key)) for key in store.list("") if CARD in repr(store.get(key))]


def screen(text):
    if CARD in text:
        raise Blocked("Never send a card number.")


def make_shop(folder, store="memory", **options):
    app = App(store)
    app._file = folder / "shop.py"
    model = ScriptedProvider(lambda messages: "Fine.")
    desk = app.add("desk", "llm", model=model, **options)
    return app, model, Client(chat_api(app, desk, user=login, rewind=True))


@pytest.mark.quick_cases("short")
@pytest.mark.parametrize(
    "sent",
    [
        (CARD,),
        (CARD + " and more" * 3000,),
        (CARD, upload("a.png", PNG + CARD.encode()), upload("b.bin", b"\xff" + CARD.encode())),
        ("See the file.", upload("a.txt", CARD.encode())),
    ],
    ids=["short", "long", "with files", "in a file"],
)
def test_it_is_in_no_record_and_still_counts_as_declined(tmp_path, sent):
    app, model, ann = make_shop(tmp_path, f"sqlite:{tmp_path}/shop.db", check_question=screen)

    async def chat():
        await ann.say("Hello.")
        task_id = (await ann.say(*sent))[0]["messageId"]
        assert records_with_card(app.tasks.store) == []
        with pytest.raises(ConvergeError, match="was not kept"):
            app.tasks.requeue(task_id, fresh=True)
        await ann.say("Sorry.")
        assert await ann.shown() == ["Hello.", "Fine.", NOT_KEPT, "Never send a card number.", "Sorry.", "Fine."]
        assert [said.content for said in model.asked[-1].messages] == ["Hello.", "Fine.", "Sorry."]

        assert [task.id for task in StoreView(app.tasks.store).select(Selector(statuses=("declined",)))] == [task_id]

    app.run(chat())


def test_it_goes_although_its_user_has_left_before_the_check_ended(tmp_path):
    has_left = threading.Event()

    async def screen_slowly(text):
        await asyncio.to_thread(has_left.wait, 60)
        screen(text)

    app, _, _ = make_shop(tmp_path, f"sqlite:{tmp_path}/shop.db", check_question=screen_slowly)
    with serving(SimpleNamespace(app=app, agent=app.agents["desk"])) as mount:
        page = mount(user=login, may_approve=[])
        with page.posting(message(CARD)) as response:
            next(events_in(response))
        assert records_with_card(app.tasks.store)
        time.sleep(0.2)  # for the server to notice the disconnect
        has_left.set()
        wait_until(lambda: not records_with_card(app.tasks.store))
        assert shown(assemble(events_in(page.resume()))) == ["Never send a card number."]


def test_the_task_of_a_judge_goes_too(tmp_path):
    async def ask_judge(text):
        if await judge.ask(text) == "no":
            raise Blocked("No.")

    app, _, ann = make_shop(tmp_path, check_question=ask_judge)
    judge = app.add("judge", "llm", model=ScriptedProvider(lambda messages: "no"))
    app.run(ann.say(CARD))
    assert records_with_card(app.tasks.store) == []


def test_a_blocked_edit_still_drops_what_it_has_replaced(tmp_path):
    app, model, ann = make_shop(tmp_path, check_question=screen)

    async def chat():
        await ann.say("First.")
        await ann.say("Second.")
        await ann.say(CARD, replaces=(await ann.messages())[2]["id"])
        await ann.say("Third.")
        assert [said.content for said in model.asked[-1].messages] == ["First.", "Fine.", "Third."]
        await ann.say("Fourth.", replaces=(await ann.messages())[4]["id"])
        assert [said.content for said in model.asked[-1].messages] == ["First.", "Fine.", "Fourth."]
        assert records_with_card(app.tasks.store) == []

        again = await ann.post(message=message(NOT_KEPT))
        assert (again.status_code, "write a new one" in again.text) == (409, True)

    app.run(chat())


def test_a_question_stays_if_only_its_answer_is_blocked(tmp_path):
    app, _, ann = make_shop(tmp_path, check_answer=lambda answer: screen(CARD))

    async def chat():
        await ann.say("Hello.")
        assert (await ann.shown())[0] == "Hello."

    app.run(chat())


def test_an_input_guardrail_of_the_agents_sdk_counts_as_a_check():
    def trip(*_):
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=True)

    with Desk() as desk:
        guardrail = agents.InputGuardrail(trip, run_in_parallel=False)
        added = desk.app.add("guarded", desk.build("openai-agents").clone(input_guardrails=[guardrail]))
        ann = Client(chat_api(desk.app, added, user=login))
        desk.app.run(ann.say(CARD))
        assert records_with_card(desk.app.tasks.store) == []
