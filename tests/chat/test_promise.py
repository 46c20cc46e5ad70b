"""The promise of a conversation, under random buttons, retries and failures.

A thread shows every call that was made for it, the model knows of each, and no effect runs again under a new key unless
the customer has asked.
"""

import asyncio
import math
import random
import re
from collections import Counter, defaultdict
from contextlib import suppress

import httpx
import pytest

from converge.app import App, current_call, tool
from converge.chat import chat_api
from converge.core.errors import StoreUnavailable
from converge.extensions.llm import LLMAgent, Rejected, Reply, ScriptedProvider, ToolCall
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import Selector
from converge.ops import Operator
from tests.thorough import THOROUGH

MOVES = 30
WRITES = ("put", "put_many", "compare_and_set", "compare_and_set_many", "delete_many")


class FailingStore(SQLiteStore):
    """Goes away after a number of writes, as it seems to do for a web process that is killed."""

    writes_left = math.inf


def counted(name):
    def write(self, *arguments, **options):
        if self.writes_left <= 0:
            raise StoreUnavailable("the store has gone away")
        self.writes_left -= 1
        return getattr(SQLiteStore, name)(self, *arguments, **options)

    return write


for name in WRITES:
    setattr(FailingStore, name, counted(name))


class Shop:
    """`wish N` has the model pay `receipt N`. With FAIL its vendor then refuses once, and HAND hands it over."""

    def __init__(self, folder, rng):
        self.folder = folder
        self.rng = rng
        self.keys = defaultdict(set)  # under which each wish was paid
        self.failed = set()
        self.last_prompt = ""

    def new_app(self, store):
        @tool
        async def pay(receipt: str) -> str:
            """Pay the customer."""
            self.keys[int(receipt.removeprefix("receipt "))].add(current_call().once_key)
            await asyncio.sleep(self.rng.choice([0, 0.05]))
            return "paid"

        app = App(store)
        app._file = self.folder / "shop.py"  # so that its keys are there too
        options = {"tools": [pay], "memory": {"tool_calls": True, "messages": 400, "bytes": 2**20}}
        desk = app.add("desk", LLMAgent, ScriptedProvider(self.answer_or_hand_over), handoffs=["billing"], **options)
        app.add("billing", LLMAgent, ScriptedProvider(self.answer), **options)
        return app, desk

    def answer_or_hand_over(self, messages):
        if messages[-1].content.endswith("HAND"):
            return Reply("", (ToolCall("1", "transfer_to_billing", {}),))
        return self.answer(messages)

    def answer(self, messages):
        request = next(message.content for message in reversed(messages) if message.role == "user")
        wishes = re.findall(r"^wish (\d+)(.*)$", request, re.MULTILINE)
        if not wishes:
            self.last_prompt = "\n".join(message.content for message in messages)
            return "Hello."
        number, flags = wishes[-1]
        if messages[-1].role != "tool":
            return Reply("", (ToolCall("1", "pay", {"receipt": f"receipt {number}"}),))
        if "FAIL" in flags and number not in self.failed:
            self.failed.add(number)
            raise Rejected("a bad hour at the vendor", status=400)
        return "Paid."


class Customer:
    """One thread in several tabs. A tab that is left alone keeps a stale copy of the thread."""

    def __init__(self, shop, operator):
        self.shop = shop
        self.rng = shop.rng
        self.operator = operator
        self.asked = Counter()  # how often each wish was asked for on purpose
        self.bodies = []
        self.requests = []
        self.unanswered = 0  # the requests whose responses have not begun
        self.stores = []
        self.restart_web()

    def restart_web(self):
        self.stores.append(FailingStore(self.shop.folder / "shop.db"))
        web = chat_api(*self.shop.new_app(self.stores[-1]), user=lambda _: "ann", if_busy="stop", rewind=True)

        async def counting(scope, receive, send):
            async def note_start(event):
                self.unanswered -= event["type"] == "http.response.start"
                await send(event)

            await web(scope, receive, note_start)

        self.client = httpx.AsyncClient(transport=httpx.ASGITransport(counting), base_url="http://shop")

    async def wait_for_headers(self):
        while self.unanswered:  # noqa: ASYNC110  # several tabs count it down
            await asyncio.sleep(0.005)

    def request(self, method, path, body=None):
        self.unanswered += 1
        self.requests.append(asyncio.create_task(self.client.request(method, path, json=body)))

    def send(self, message, **fields):
        self.bodies.append({"id": "t", "message": message, **fields})
        self.request("POST", "/chat", self.bodies[-1])

    def new_wish(self, message_id=None):
        number = len(self.asked)
        self.asked[number] = 1
        text = f"wish {number}" + self.rng.choice(["", "", " FAIL", " HAND", " FAIL HAND"])
        return {"id": message_id or f"m{number}", "role": "user", "parts": [{"type": "text", "text": text}]}

    def recent_message(self):
        return self.rng.choice(self.bodies[-3:])["message"]

    def say(self):
        self.send(self.new_wish())

    def repeat(self):
        body = self.rng.choice(self.bodies[-4:])
        if "trigger" in body or "after" in body:  # a late copy of these cannot be told from a further click
            self.count_again(body["message"])
        self.request("POST", "/chat", body)

    def edit(self):
        self.send(self.new_wish(self.recent_message()["id"]))

    def edit_with_new_id(self):
        self.send(self.new_wish(), after=self.rng.choice([None, self.recent_message()["id"]]))

    def regenerate(self):
        message = self.recent_message()
        self.count_again(message)
        self.send(message, trigger="regenerate-message")

    def count_again(self, message):
        self.asked[int(message["parts"][0]["text"].split()[1])] += 1

    def stop(self):
        self.request("DELETE", "/chat/t/stream")

    def reload(self):
        self.request("GET", "/chat/t")

    async def retry_as_staff(self):
        await self.wait_for_headers()  # the promise leaves out a retry within the milliseconds of an edit
        selector = Selector(name=self.rng.choice(["desk", "billing"]), statuses=("failed", "cancelled"))
        await asyncio.to_thread(self.operator.retry, selector)

    async def lose_web_process(self):
        await self.wait_for_headers()  # and an edit that loses both a race and its process
        self.stores[-1].writes_left = self.rng.randrange(5)
        for move in self.rng.choice([[self.say], [self.say, self.say], [self.edit], [self.regenerate], [self.stop]]):
            move()
        await self.wait_for_headers()
        self.stores[-1].writes_left = 0
        self.restart_web()

    async def play(self):
        moves = [self.say] * 4 + [self.repeat, self.edit, self.edit_with_new_id, self.regenerate] * 2
        moves += [self.stop, self.reload, self.retry_as_staff, self.retry_as_staff, self.lose_web_process]
        self.say()
        for _ in range(MOVES):
            # No pause is a second tab at the same moment. The others end before, within or after a turn.
            await asyncio.sleep(self.rng.choice([0, 0.02, 0.05, 0.1, 0.2]))
            await (self.rng.choice(moves)() or asyncio.sleep(0))
        for response in await asyncio.gather(*self.requests):
            assert getattr(response, "status_code", 200) in (200, 204, 409, 503)

    async def probe(self):
        """Return the thread after one more message."""
        message = {"id": "probe", "role": "user", "parts": [{"type": "text", "text": "probe"}]}
        assert "Hello." in (await self.client.post("/chat", json={"id": "t", "message": message})).text
        return (await self.client.get("/chat/t")).json()


@pytest.mark.parametrize("seed", range(100 if THOROUGH else 4))
async def test_a_thread_shows_each_call_the_model_knows_of_it_and_none_runs_unasked(tmp_path, seed):
    shop = Shop(tmp_path, random.Random(seed))
    workers, _ = shop.new_app(f"sqlite:{tmp_path}/shop.db")
    customer = Customer(shop, Operator(workers.tasks.store))
    async with workers.workers(), asyncio.timeout(120):
        await customer.play()
        thread = await customer.probe()
    for store in customer.stores:
        with suppress(StoreUnavailable):
            store.close()

    calls = [part for message in thread for part in message["parts"] if part["type"] == "tool-pay"]
    questions = [message["parts"][0]["text"] for message in thread if message["role"] == "user"]
    assert shop.keys
    for number, keys in shop.keys.items():
        states = [call["state"] for call in calls if call["input"] == {"receipt": f"receipt {number}"}]
        assert states.count("output-available") <= len(keys) <= len(states), f"the thread and wish {number}"
        assert len(re.findall(rf"receipt {number}\b", shop.last_prompt)) >= len(keys), f"the model and wish {number}"
        assert len(keys) <= customer.asked[number], f"wish {number} was paid unasked"
    assert set(re.findall(r"wish \d+", shop.last_prompt)) <= set(re.findall(r"wish \d+", " ".join(questions)))
