"""More programs like those of durable_programs.py, which need version 0.10. They run under releases since 7b369e8.

write_durable.py leaves `PROGRAMS` half done. write_store.py runs `FINISHED_PROGRAMS`, which leave no task open.
"""

import asyncio
import base64
import operator
import os
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

from langgraph.graph import START, MessagesState, StateGraph
from langgraph.runtime import Runtime

from converge.app import Limit, TaskFailed, current_call, emit, receive, sleep
from converge.chat import ChatUser, chat_api
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, Usage
from converge.inspection import StoreView
from tests.releases.durable_programs import Program
from tests.releases.programs_0_5 import Threads
from tests.releases.programs_0_6 import words_in
from tests.releases.programs_0_9 import Cases
from tests.releases.samples import DAY, VERSION, until

PRICES = {"input_price": 2.0, "output_price": 10.0}
USAGE = Usage(1000, 200)
"""At the `PRICES`, it costs 0.004."""
BACKOFF_SEC = 300
"""It outlasts the writer, and has passed when a test opens the store."""


class Timers(Cases):
    """Workflows wait with the timers of asyncio, each for a quarter of an hour.

    One sleeps. Two wait for an event under a timeout. One has a timeout around a step, which is interrupted.
    """

    NAMES = ("asleep", "accepted", "expired", "working")
    SECONDS = 900

    def define(self):
        @self.app.step
        async def write_letter(name: str, text: str) -> None:
            self.do_with_key(f"{name} {text}")
            if text == "draft":
                await self.hang_until_the_upgrade()

        @self.app.workflow
        async def make_offer(name: str) -> str:
            await write_letter(name, "offer")
            outcome = "in time"
            try:
                if name == "asleep":
                    await asyncio.sleep(self.SECONDS)
                elif name == "working":
                    async with asyncio.timeout(self.SECONDS):
                        await write_letter(name, "draft")
                else:
                    outcome = await asyncio.wait_for(receive("reply", str), self.SECONDS)
            except TimeoutError:
                outcome = "too late"
            await write_letter(name, outcome)
            return outcome

        self.make_offer = make_offer

    async def begin(self):
        for name in self.NAMES:
            await self.save_id(name, self.make_offer.submit(name))
        await until(lambda: self.is_stuck and all(map(self.effects_of, self.NAMES)))


class PastTimers(Cases):
    """A sleep and a timeout of asyncio have run out after more than a minute. Their workflows wait for an event."""

    NAMES = ("slept", "timed out")
    SECONDS = 61

    def define(self):
        @self.app.step
        async def log_brew(name: str, text: str) -> None:
            self.do(f"{name} {text}")

        @self.app.workflow
        async def brew(name: str) -> str:
            await log_brew(name, "begun")
            try:
                if name == "slept":
                    await asyncio.sleep(self.SECONDS)
                else:
                    await asyncio.wait_for(receive("tasted"), self.SECONDS)
            except TimeoutError:
                await log_brew(name, "untasted")
            await log_brew(name, "ready")
            return await receive("served", str)

        self.brew = brew

    async def begin(self):
        for name in self.NAMES:
            await self.save_id(name, self.brew.submit(name))
        self._due_at = time.monotonic() + self.SECONDS

    async def settle(self):
        await asyncio.sleep(self._due_at - time.monotonic())
        for name in self.NAMES:
            await self.waiting_for("served", self.saved(name))


class Branches(Cases):
    """The two branches of each workflow make equal calls. The left one begins first, and waits for "left" at once.

    - sleeps: both sleep for a day under one name. The right one has gone to sleep first.
    - keys: both call one step, with keys. The right one has finished, and the left one is interrupted.
    - shared: both wait for one subtask, which they have submitted with one key.
    - later: the right one has called a step. The left one will make an equal call, without a key.
    - refused: the left one has made that call, so the workflow has failed. Since 0.11, it has completed.
    """

    NAMES = ("sleeps", "keys", "shared", "later", "refused")

    def define(self):
        @self.app.step
        async def draw_lot(name: str) -> int:
            self.do_with_key(f"{name} draw")
            number = len({effect for effect in self.effects_of(name) if effect.startswith("draw")})
            if name == "keys" and number == 2:
                await self.hang_until_the_upgrade()
            return number

        @self.app.step
        async def report_side(name: str, side: str) -> None:
            self.do(f"{name} {side} is done")

        @self.app.workflow
        async def count_lots() -> int:
            self.save("subtask", current_call().task_id)
            return await receive("count", int)

        async def run_side(name, side):
            if side == "left":
                await receive("left")
            match name:
                case "sleeps":
                    result = await sleep("rest", DAY)
                case "keys":
                    result = await draw_lot.options(key=side)(name)
                case "shared":
                    result = await count_lots.options(key="lots").submit()
                case _:
                    result = await draw_lot(name)
            await report_side(name, side)
            return result

        @self.app.workflow
        async def raffle(name: str) -> list[int | None]:
            return await asyncio.gather(run_side(name, "left"), run_side(name, "right"))

        self.raffle = raffle
        self.count_lots = count_lots

    async def begin(self):
        for name in self.NAMES:
            handle = await self.save_id(name, self.raffle.submit(name))
            await self.parked(handle)
            if name != "later":
                await handle.send("left")
        await until(lambda: self.is_stuck and self.saved("subtask") and self.has_ended(self.saved("refused")))
        await self.waiting_for("count", self.saved("subtask"))


class PaidHandlers(Cases):
    """Workflows have paid, and their next step has failed. A handler has then called an ordinary step.

    - alerted: `except` has sent an alert, and the workflow waits for its automatic retry. Since 0.11, it has failed.
    - released: `finally` has released a seat, and the workflow has failed.
    - refunding: `except` is in the middle of a refund.
    - refunded: `except` has refunded. The workflow has a retry left, but has failed with a question.
    - stands: a person has answered that question with `--same`. The retry is interrupted in the step that had failed.
    - redone: a person has answered it with `--redo`. The retry is interrupted in its new payment.
    """

    NAMES = ("alerted", "released", "refunding", "refunded", "stands", "redone")

    def define(self):
        @self.app.step
        async def take_fare(name: str) -> str:
            is_redone = bool(self.effects_of(name))
            self.do_with_key(f"{name} pay")
            if is_redone:
                await self.hang_until_the_upgrade()
            return f"receipt of {name}"

        @self.app.step(retries=0)
        async def print_ticket(name: str) -> None:
            is_first_try = len(self.effects_of(name)) == 1
            if is_first_try:
                raise ConnectionError("the printer is jammed")
            await self.hang_until_the_upgrade()
            self.do(f"{name} print")

        @self.app.step
        async def alert_staff(name: str) -> None:
            self.do(f"{name} alert")

        @self.app.step
        async def release_seat(name: str) -> None:
            self.do(f"{name} release")

        @self.app.step
        async def return_fare(name: str, receipt: str) -> None:
            self.do_with_key(f"{name} refund")
            if name == "refunding":
                await self.hang_until_the_upgrade()

        async def sell_ticket(name: str) -> str:
            receipt = await take_fare(name)
            try:
                await print_ticket(name)
            except Exception:
                if name == "alerted":
                    await alert_staff(name)
                elif name != "released":
                    await return_fare(name, receipt)
                raise
            finally:
                if name == "released":
                    await release_seat(name)
            return receipt

        self.sell = self.app.workflow(retries=1, backoff=BACKOFF_SEC)(sell_ticket)
        self.sell_without_retry = self.app.workflow(name="sell_last_ticket")(sell_ticket)

    async def fail(self, name, workflow):
        handle = await self.save_id(name, workflow.submit(name))
        with suppress(TaskFailed):
            await handle
        return handle.id

    async def begin(self):
        if VERSION >= (0, 11):
            await self.fail("alerted", self.sell)
        else:
            await self.parked(await self.save_id("alerted", self.sell.submit("alerted")))
        await self.fail("released", self.sell_without_retry)
        await self.stuck("refunding", self.sell.submit("refunding"))
        await self.fail("refunded", self.sell)
        for name, answer in (("stands", {"same": True}), ("redone", {"redo": ["take_fare"]})):
            task_id = await self.fail(name, self.sell)
            self.is_stuck = False
            self.save(name, self.app.tasks.requeue(task_id, **answer))
            await until(lambda: self.is_stuck)


@dataclass
class Transfer:
    """It has so many fields that 0.10 leaves `payee` out of the text of a call."""

    payee: str
    amount: int = 50
    bank: str = "north"
    currency: str = "EUR"
    day: str = "Monday"
    express: bool = False
    fee: int = 0


class Stops(Cases):
    """Tasks have paid for goods and shipping through a workflow, and have failed. Their retries pay other amounts.

    - first: the workflow has stopped before the goods, and its caller waits for it.
    - second: a person has answered that question. The workflow has stopped again, before the shipping.
    - answered: a person has answered both questions, and the payment for the shipping is interrupted.
    - alike: the retry makes a transfer to another payee, and has stopped. Both transfers have the same text.

    All but the first are detached, so their callers have ended.
    """

    NAMES = ("first", "second", "answered", "alike")

    def define(self):
        @self.app.step
        async def charge_item(name: str, item: str, euros: int) -> None:
            self.do_with_key(f"{name} {item} {euros}")
            if (item, euros) == ("shipping", 8):
                await self.hang_until_the_upgrade()

        @self.app.step
        async def send_transfer(transfer: Transfer) -> None:
            self.do_with_key(f"alike transfer to {transfer.payee}")

        @self.app.workflow
        async def pay_basket(name: str, extra: int) -> int:
            if name == "alike":
                await send_transfer(Transfer("bob" if extra else "ann"))
            else:
                await charge_item(name, "goods", 50 + extra)
                await charge_item(name, "shipping", 7 + extra)
            return extra

        @self.app.task(retries=1, backoff=0)
        async def sell_basket(name: str) -> int | None:
            if current_call().epoch == 1:
                await pay_basket.submit(name, 0)
                raise ConnectionError("the warehouse is down")
            if name == "first":
                return await pay_basket.submit(name, 1)
            await self.save_id(name, pay_basket.options(detached=True).submit(name, 1))
            return None

        self.pay_basket = pay_basket
        self.sell_basket = sell_basket

    def stops_before(self, name, item):
        return [stop for stop in StoreView(self.store).stops(self.saved(name)) if item in stop["call"]]

    async def stopped_before(self, name, item):
        """Return the question about `item`, once the task that asks it is parked."""
        await until(lambda: self.stops_before(name, item))
        (stop,) = self.stops_before(name, item)
        await until(lambda: self.app.tasks.get_task(stop["task_id"]).assigned_to is None)
        return stop

    async def answer_same(self, name, item):
        """Answer that the payment for `item` repeats the earlier one for that item."""
        stop = await self.stopped_before(name, item)
        (number,) = [number for number, paid in enumerate(stop["earlier"], 1) if item in paid["call"]]
        named = {"question": stop["id"]} if "id" in stop else {}  # 0.10 has no ids
        self.app.tasks.answer_stop(stop["task_id"], same_as=number, **named)

    async def begin(self):
        await self.save_id("first", self.sell_basket.submit("first"))
        for name in self.NAMES[1:]:
            await self.sell_basket.submit(name)
        await self.answer_same("second", "goods")
        for item in ("goods", "shipping"):
            await self.answer_same("answered", item)
        for name, item in (("first", "goods"), ("second", "shipping"), ("alike", "transfer")):
            self.save(f"question of {name}", await self.stopped_before(name, item))
        await until(lambda: self.is_stuck)


class OwnCompensations(Cases):
    """Workflows have booked a room, and have called its compensation themselves.

    - kept, cancelled: the body has changed the room for another, and waits.
    - failed: `except` has freed the room. The workflow has failed. Under 0.10, its cleanup has freed that room again.
    """

    NAMES = ("kept", "cancelled", "failed")

    def define(self):
        @self.app.step
        async def free_cabin(name: str, room: int) -> None:
            self.do_with_key(f"{name} free {room}")

        @self.app.step(compensate=free_cabin)
        async def book_cabin(name: str, room: int) -> None:
            self.do_with_key(f"{name} book {room}")

        @self.app.step(retries=0)
        async def send_keycard(name: str) -> None:
            if not self.is_upgraded:
                raise ConnectionError("no card is left")
            self.do(f"{name} send")

        @self.app.workflow
        async def cruise(name: str) -> int:
            await book_cabin(name, 1)
            if name == "failed":
                try:
                    await send_keycard(name)
                except Exception:
                    await free_cabin(name, 1)
                    raise
                return 1
            await free_cabin(name, 1)
            await book_cabin(name, 2)
            await receive("aboard")
            return 2

        self.cruise = cruise

    async def begin(self):
        for name in self.NAMES:
            await self.save_id(name, self.cruise.submit(name))
        for name in ("kept", "cancelled"):
            await self.waiting_for("aboard", self.saved(name))
        last_id = self.saved("failed") if VERSION >= (0, 11) else f"{self.saved('failed')}~cleanup"
        await until(lambda: self.has_ended(last_id))


class Rollbacks(Cases):
    """A rollout under a limit was cancelled, and its compensation is interrupted. The next waits for its turn."""

    def define(self):
        @self.app.step
        async def roll_back(version: int) -> None:
            self.do_with_key(f"roll back {version}")
            await self.hang_until_the_upgrade()

        @self.app.step(compensate=roll_back)
        async def switch_over(version: int) -> None:
            self.do(f"switch to {version}")

        @self.app.workflow(limits=[Limit(running=1)])
        async def ship_version(version: int) -> int:
            await switch_over(version)
            if version == 1:
                await receive("healthy")
            return version

        self.ship_version = ship_version

    async def begin(self):
        in_turn = self.ship_version.options(session="web-2")
        first = await self.save_id("first", in_turn.submit(1))
        await self.waiting_for("healthy", first.id)
        await self.save_id("next", in_turn.submit(2))
        self.app.tasks.cancel_task(first.id)
        await until(lambda: self.is_stuck)


class EqualEvents(Cases):
    """Tasks have published an event, which a subscriber has paid for. Each has then raised, and publishes it again.

    The retry of one has run, so its subscriber has stopped. Since 0.11, it has paid under the same key instead.
    The other waits for its retry.
    """

    NAMES = ("stopped", "waiting")

    def define(self):
        referrals = self.app.topic("referrals", str)

        @referrals.subscribe(each="deployment")
        async def pay_reward(name: str) -> None:
            self.do_with_key(f"{name} reward")

        async def refer(name: str) -> None:
            await referrals.publish(name)
            if current_call().epoch == 1:
                await until(lambda: self.effects_of(name))
                raise ConnectionError("the mail server is down")

        self.publishers = {
            "stopped": self.app.task(name="refer_now", retries=1, backoff=0)(refer),
            "waiting": self.app.task(name="refer_later", retries=1, backoff=BACKOFF_SEC)(refer),
        }

    async def begin(self):
        for name, publisher in self.publishers.items():
            await self.save_id(name, publisher.submit(name))
        if VERSION >= (0, 11):
            await until(lambda: len(self.effects_of("stopped")) == 2)
        else:
            await until(lambda: StoreView(self.store).stops(self.saved("stopped")))
        await until(lambda: self.effects_of("waiting"))
        await self.parked(self.publishers["waiting"].handle(self.saved("waiting")))


class Reservations(Cases):
    """A user has five requests a day, and her tenant has money for a month. One call has ended, and one is under way.

    So a killed worker leaves a reservation in both budgets, and in that of the task.
    """

    BUDGETS = ({"requests": 5, "per": DAY}, {"money": 1, "per": "month", "of": "tenant"}, {"requests": 3})

    def define(self):
        async def reply(messages):
            self.do("model")
            if "slowly" in messages[-1].content:
                await self.hang_until_the_upgrade()
            return Reply("Done.", usage=USAGE)

        self.agent = self.app.add("broker", LLMAgent, ScriptedProvider(reply), budget=PRICES)
        self.chat = self.agent.options(user="cork/zed", tenant="cork", budget=[*self.BUDGETS])

    async def begin(self):
        await self.chat.ask("Think quickly.")
        await self.stuck("task", self.chat.submit("Think slowly."))


class Ledger(Program):
    """Users of two tenants have asked a priced agent, and one an agent without a price. Una was then erased.

    Both tenants have a user "admin", but since 0.11 only the first. One call has no tenant, and one has no user either.
    """

    CALLERS = (
        {"user": "acme/tia", "tenant": "acme"},
        {"user": "acme/tia", "tenant": "acme"},
        {"user": "acme/una", "tenant": "acme"},
        {"user": "admin", "tenant": "acme"},
        {"user": "admin", "tenant": "bolt"},
        {"user": "vic"},
        {},
    )

    def define(self):
        def model():
            return ScriptedProvider(lambda messages: Reply("Hello.", usage=USAGE))

        self.priced = self.app.add("priced", LLMAgent, model(), budget=PRICES)
        self.unpriced = self.app.add("unpriced", LLMAgent, model())

    async def begin(self):
        for caller in self.CALLERS:
            if VERSION >= (0, 11) and caller == {"user": "admin", "tenant": "bolt"}:  # it would be refused
                continue
            await self.priced.options(**caller).ask("Hi.")
        await self.unpriced.options(user="bolt/wes", tenant="bolt").ask("Hi.")
        converge = [sys.executable, "-m", "tests.releases.record", "converge", str(time.time())]
        arguments = ["forget", "--user", "acme/una", "--yes", "--store", os.environ["STORE_ADDRESS"]]
        command = await asyncio.create_subprocess_exec(*converge, *arguments)
        assert await command.wait() == 0


class OpenThread(Threads):
    """A thread whose last answer is interrupted."""

    async def interrupt_answer(self, message_id, text, *parts):
        request = asyncio.create_task(self.say(message_id, text, *parts))
        await until(lambda: self.is_stuck)
        request.cancel()
        await asyncio.wait([request])


class Shop(MessagesState):
    cart: Annotated[list[str], operator.add]


class GraphCarts(OpenThread):
    """A graph keeps a cart in its state. A thread has added tea and jam, and its turn with figs is half done."""

    def define(self):
        async def fill_cart(state):
            said = state["messages"][-1].text
            if not said.startswith("Add "):
                return {}
            self.do(said)
            return {"cart": [said.removeprefix("Add ")]}

        async def show_cart(state):
            if "figs" in state["cart"]:
                await self.hang_until_the_upgrade()
            return {"messages": [("ai", " ".join(state["cart"]))]}

        graph = StateGraph(Shop).add_sequence([fill_cart, show_cart]).add_edge(START, "fill_cart")
        grocer = self.app.add("grocer", graph.compile())
        self.api = chat_api(self.app, grocer, user=lambda request: "abe", rewind=True)

    async def begin(self):
        await self.say("m1", "Add tea")
        await self.say("m2", "Add jam")
        await self.interrupt_answer("m3", "Add figs")


class GraphMemories(Cases):
    """A graph has put twelve items into its long-term store, not in the order of their keys, and has changed the first.

    A further turn has put one more, and is interrupted before it lists them.
    """

    NAMESPACE = ("memories", "bea")
    FOODS = ("tea", "jam", "figs", "rice", "eggs", "kale", "yams", "oats", "cod", "nuts", "dill", "ham")

    def define(self):
        async def memorize(state, runtime: Runtime):
            opinion, *foods = state["messages"][-1].text.split()
            for food in foods:
                self.do(f"{opinion} {food}")
                await runtime.store.aput(self.NAMESPACE, food, {"opinion": opinion})
            return {}

        async def list_memories(state, runtime: Runtime):
            if "plums" in state["messages"][-1].text:
                await self.hang_until_the_upgrade()
            items = await runtime.store.asearch(self.NAMESPACE, limit=100)
            return {"messages": [("ai", ", ".join(f"{item.value['opinion']} {item.key}" for item in items))]}

        graph = StateGraph(MessagesState).add_sequence([memorize, list_memories]).add_edge(START, "memorize")
        self.agent = self.app.add("dietitian", graph.compile())

    async def begin(self):
        chat = self.agent.options(user="bea")
        await chat.ask(" ".join(["likes", *self.FOODS]))
        self.save("listed", await chat.ask("hates tea"))
        await self.stuck("task", chat.submit("likes plums"))


def file_part(name, media_type, data):
    """Return the part of a message that uploads a file."""
    url = f"data:{media_type};base64,{base64.b64encode(data).decode()}"
    return {"type": "file", "filename": name, "mediaType": media_type, "url": url}


FIRST_PLAN = b"%PDF-1.4 the first plan"
SECOND_PLAN = b"%PDF-1.4 the second plan"
PHOTO = b"\x89PNG\r\n\x1a\n" + bytes(range(256))


class ThreadFiles(OpenThread):
    """A thread has a PDF and a text file, and then a photo. Its open turn has another PDF of the same name."""

    def define(self):
        async def reply(messages):
            said = [message.content for message in messages if message.role == "user"]
            if "Compare" in said[-1]:
                await self.hang_until_the_upgrade()
            self.do("model")
            self.files_seen = [file.data for message in messages for file in message.attachments]
            return words_in(said, "Plan", "Zoë,12", "Photo", "Compare", "Thanks")

        self.architect = self.app.add("architect", LLMAgent, ScriptedProvider(reply), memory={"files": 10_000})
        self.api = chat_api(self.app, self.architect, user=lambda request: "cal")

    async def begin(self):
        rooms = file_part("rooms.csv", "text/csv", "name,size\nZoë,12\n".encode())
        await self.say("m1", "Plan.", file_part("plan.pdf", "application/pdf", FIRST_PLAN), rooms)
        await self.say("m2", "Photo.", file_part("site.png", "image/png", PHOTO))
        self.save("thread", await self.thread())
        await self.interrupt_answer("m3", "Compare.", file_part("plan.pdf", "application/pdf", SECOND_PLAN))


class Teams(OpenThread):
    """A workflow answers a thread, with a team of agents. Its first turn has ended.

    In the second, which has a file, the planner and one scout have answered. The other scout is interrupted in a step.
    """

    def define(self):
        def add_member(name, answer, **options):
            def reply(messages):
                self.do(name)
                return Reply(answer(messages), usage=USAGE)

            return self.app.add(name, LLMAgent, ScriptedProvider(reply), budget=PRICES, **options)

        def plan(messages):
            return '["north", "south"]' if "Where" in messages[-1].content else "[]"

        planner = add_member("planner", plan)
        scout = add_member("scout", lambda messages: f"{words_in(messages, 'north', 'south')} is dry", concurrency=2)
        editor = add_member("editor", lambda messages: words_in(messages, "Hello", "north is dry", "south is dry"))

        @self.app.step
        async def get_permit(region: str) -> None:
            self.do(f"permit {region}: {current_call().once_key}")
            if region == "south":
                await until(lambda: "scout" in self.effects)
                await self.hang_until_the_upgrade()

        async def explore(region):
            await get_permit(region)
            note = await scout.options(show="Searching").ask(region)
            await emit({"type": "source", "url": f"https://example.com/{region}", "title": region})
            return note

        @self.app.workflow
        async def survey(question: str, history: list[dict[str, str]], files: list[dict]) -> str:
            regions = await planner.returning(list[str]).ask(question)
            notes = await asyncio.gather(*map(explore, regions))
            self.files_seen = files
            return await editor.options(history=history, show=True).ask(question, notes=notes)

        user = ChatUser("dune/dot", tenant="dune")
        self.api = chat_api(self.app, survey, user=lambda request: user)

    async def begin(self):
        await self.say("m1", "Hello.")
        self.save("thread", await self.thread())
        await self.interrupt_answer("m2", "Where is it dry?", file_part("map.png", "image/png", PHOTO))


FINISHED_PROGRAMS = [Ledger]
PROGRAMS = [
    Timers,
    Branches,
    PaidHandlers,
    Stops,
    OwnCompensations,
    Rollbacks,
    EqualEvents,
    GraphCarts,
    GraphMemories,
    ThreadFiles,
    Teams,
    Reservations,
]
