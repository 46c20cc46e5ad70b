"""More programs like those of durable_programs.py, which need version 0.11.

write_durable.py leaves `PROGRAMS` half done. write_store.py runs `FINISHED_PROGRAMS`, which leave no task open.

The programs of programs_0_10.py store the other forms that are new in 0.11: the ends of timers, the answers to stops
and to questions about refunds, settled compensations, and the ledger's index of tenants.
"""

import asyncio
from contextlib import suppress

import httpx

from converge.app import current_call, receive, tool
from converge.chat import ChatThread, ChatUser, chat_api
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider
from tests.releases.durable_programs import Program
from tests.releases.durable_programs_0_4 import why
from tests.releases.programs_0_5 import Threads, call_tool
from tests.releases.programs_0_6 import words_in
from tests.releases.programs_0_9 import Cases
from tests.releases.programs_0_10 import BACKOFF_SEC, PRICES, USAGE, OpenThread, file_part
from tests.releases.samples import DAY, until

WORKBOOK = b"PK\x03\x04" + bytes(range(256))
"""No model gets such a file, so only its thread keeps it."""


class Posts(Threads):
    """A tool has answered an upload with a file and a card. The user has rated that answer, and renamed the thread.

    The staff have then posted into it, and have begun a second thread, whose post is unread.
    """

    USER = "elm/eva"

    def define(self):
        @tool
        async def write_report() -> str:
            """Report on the uploaded sales."""
            thread = ChatThread.current()
            await thread.attach("report.txt", "Zoë has sold 12.")
            await thread.card("total", {"euros": 12})
            return "written"

        def reply(messages):
            if messages[-1].role == "user" and "Report" in messages[-1].content:
                return call_tool("write_report")
            return words_in(messages, "Report", "Sam here", "Thanks")

        self.analyst = self.app.add("analyst", LLMAgent, ScriptedProvider(reply), tools=[write_report])
        user = ChatUser(self.USER, tenant="elm")
        self.api = chat_api(self.app, self.analyst, user=lambda request: user, feedback=True, may_delete=True)

    async def change(self, method, path, body=None):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(self.api), base_url="http://localhost") as client:
            (await client.request(method, path, json=body)).raise_for_status()

    async def rate_first_answer(self, rating, comment):
        answer_id = (await self.thread())[1]["id"]
        await self.change("PUT", f"/chat/t1/feedback/{answer_id}", {"rating": rating, "comment": comment})

    async def post_as_staff(self):
        await ChatThread(self.analyst, self.USER, "t1").say("Sam here.", key="reply-17")

    async def begin(self):
        await self.say("m1", "Report.", file_part("sales.xlsx", "application/octet-stream", WORKBOOK))
        await self.rate_first_answer("down", "Too terse.")
        await self.change("PATCH", "/chat/t1", {"title": "Sales"})
        await self.post_as_staff()
        self.save("thread", await self.thread())
        news = await ChatThread.create(self.analyst, self.USER, title="News")
        await news.say("We have moved.")


class Tenants(Program):
    """A user of a tenant has had a task, which has asked no model, and has left an input to its default."""

    def define(self):
        @self.app.task
        async def plant_tree(kind: str = "larch") -> str:
            return kind

        self.plant_tree = plant_tree

    async def begin(self):
        await (await self.save_id("task", self.plant_tree.options(user="flo", tenant="fir").submit()))


class ThreadJobs(Threads, Cases):
    """The answer in a thread has started a job. That job has posted into the thread, and waits for an event."""

    def define(self):
        @self.app.workflow
        async def bake() -> None:
            thread = ChatThread.current()
            await thread.say("It is in the oven.")
            await receive("baked")
            await thread.say("It is ready.")

        @self.app.workflow
        async def take_order(question: str) -> str:
            await self.save_id("job", bake.options(detached=True).submit())
            return "Noted."

        self.bake = bake
        self.api = chat_api(self.app, take_order, user=lambda request: "gil")

    async def begin(self):
        await self.say("m1", "A cake, please.")
        await self.waiting_for("baked", self.saved("job"))


class SharedHistories(OpenThread):
    """A workflow answers a thread whose history is so long that its tasks share it. The last turn is interrupted."""

    SPEECHES = tuple(f"Speech {number}:" + " hear" * 700 for number in range(4))

    def define(self):
        @self.app.step
        async def take_minutes(question: str) -> None:
            self.save(question.partition(":")[0], current_call().task_id)
            if question == "Sum up.":
                await self.hang_until_the_upgrade()

        @self.app.workflow
        async def debate(question: str, history: list[dict[str, str]]) -> str:
            await take_minutes(question)
            self.history_seen = history
            return "Heard."

        self.api = chat_api(self.app, debate, user=lambda request: "hob")

    async def begin(self):
        for number, speech in enumerate(self.SPEECHES):
            await self.say(f"m{number}", speech)
        await self.interrupt_answer("last", "Sum up.")


class EqualCalls(Cases):
    """Two branches have made equal calls without keys, the right one first. The left one is interrupted."""

    def define(self):
        @self.app.step
        async def take_number() -> int:
            self.do_with_key("take")
            number = len(set(self.effects))
            if number == 2:
                await self.hang_until_the_upgrade()
            return number

        async def come_late():
            await receive("late")
            return await take_number()

        @self.app.workflow
        async def queue_up() -> list[int]:
            return await asyncio.gather(come_late(), take_number())

        self.agent = queue_up

    async def begin(self):
        handle = await self.save_id("task", self.agent.submit())
        await self.waiting_for("late", handle.id)
        await handle.send("late")
        await until(lambda: self.is_stuck)


class HarmlessHandlers(Cases):
    """A workflow has paid, and its next step has failed. `except` has called a harmless step, so a retry is waiting."""

    def define(self):
        @self.app.step
        async def pay_postage() -> None:
            self.do_with_key("pay")

        @self.app.step(retries=0)
        async def frank_parcel() -> None:
            if self.effects_without_keys.count("alert") < 2:
                raise ConnectionError("the machine is out of ink")
            self.do("frank")

        @self.app.step(harmless=True)
        async def alert_clerk() -> None:
            self.do_with_key("alert")

        @self.app.workflow(retries=1, backoff=BACKOFF_SEC)
        async def mail_parcel() -> None:
            await pay_postage()
            try:
                await frank_parcel()
            except Exception:
                await alert_clerk()
                raise

        self.agent = mail_parcel

    async def begin(self):
        await self.parked(await self.save_id("task", self.agent.submit()))


class Holds(Cases):
    """A workflow was held, since an event did not fit. Ann has released it, and it is held again for another event."""

    MONTHS = ("may", "june")

    def define(self):
        @self.app.step
        async def close_month(month: str) -> None:
            self.do(month)

        @self.app.workflow
        async def collect_rent() -> None:
            await receive("moved in")
            for month in self.MONTHS:
                with suppress(TimeoutError):
                    await receive(month, int, timeout=0.01)
                await close_month(month)

        self.agent = collect_rent

    async def held_for(self, month):
        def is_held():
            reason = why(self.store, self.saved("task"))
            return "does not fit" in reason and f"'{month}'" in reason

        await until(is_held)

    async def begin(self):
        handle = await self.save_id("task", self.agent.submit())
        for month in self.MONTHS:
            await handle.send(month, "forty")
        await handle.send("moved in")
        await self.held_for("may")
        self.app.tasks.requeue(handle.id, by="ann")
        await self.held_for("june")


class Payers(Cases):
    """A user with one request a day has published an event. Its subscriber is interrupted before it asks a model."""

    CALLER = frozendict(user="ivy/ida", tenant="ivy", budget={"requests": 1, "per": DAY})

    def define(self):
        model = ScriptedProvider(lambda messages: Reply("Polite.", usage=USAGE))
        self.moderator = self.app.add("moderator", LLMAgent, model, budget=PRICES)
        reviews = self.app.topic("reviews", str)

        @reviews.subscribe(each="deployment")
        async def moderate(text: str) -> None:
            await self.hang_until_the_upgrade()
            self.do(await self.moderator.ask(text))

        @self.app.task
        async def post_review() -> None:
            await reviews.publish("Fine tea.")

        self.post_review = post_review

    async def begin(self):
        await self.post_review.options(**self.CALLER).submit()
        await until(lambda: self.is_stuck)


FINISHED_PROGRAMS = [Posts, Tenants]
PROGRAMS = [ThreadJobs, SharedHistories, EqualCalls, HarmlessHandlers, Holds, Payers]
