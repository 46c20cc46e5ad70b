"""More programs like those of durable_programs.py, which need version 0.3. They run under releases since 63d404c."""

from dataclasses import dataclass
from decimal import Decimal

from converge.app import BallotReport, BiddingReport, Member, Sale, changed, current_journal, receive, restart
from converge.coordination.ballots import PoolBallots
from converge.coordination.members import Members
from converge.coordination.pool_manager import PoolManager
from converge.ops import Operator
from tests.releases.durable_programs import Program
from tests.releases.samples import DAY, VERSION, until

SALE = Sale("ann", 8.0, "ann's key")
REPORTS = [BallotReport(id="1", option="yes", votes={"ann": "yes"}), BiddingReport(id="2", sale=SALE)]


class Receipts(Program):
    """Steps have returned Converge's classes where no type hint names them, so they are stored by module path."""

    def define(self):
        self.replayed = None

        @self.app.step
        async def buy() -> dict:
            self.do("buy")
            return {"sale": SALE}

        @self.app.step
        async def summarize() -> tuple[Decimal, list]:  # a hint of builtins alone would refuse the reports
            self.do("summarize")
            return Decimal(8), REPORTS

        @self.app.task(durable=True)
        async def purchase() -> None:
            bought, (_, reports) = await buy(), await summarize()
            await receive("continue")
            self.replayed = bought["sale"], reports

        self.purchase = purchase

    async def begin(self):
        await self.parked(await self.save_id("purchase", self.purchase.submit()))


class Board(Program):
    """A task has held an auction, and its ballot has one of two votes. One member is halfway through durable work."""

    def define(self):
        program = self

        class Director(Member):
            durable = True

            async def bid(self, item):
                program.do(f"{self.name} bids")
                return {"ann": 10, "bob": 8}[self.name]

            async def vote(self, question, options):
                if self.name == "bob":
                    await program.hang_until_the_upgrade()
                program.do(f"{self.name} votes")
                return "yes"

            async def work(self, task):
                async def draft():
                    program.do("draft")
                    return "minutes"

                return [await current_journal().step("draft", [], draft), await receive("signature", str)]

        board = self.app.pool("board", governance="democratic")
        self.ann, _ = (board.add(self.app.add(name, Director)) for name in ("ann", "bob"))

        @self.app.task(durable=True)
        async def meeting() -> tuple[Sale, dict]:
            sale = await board.auction("GPU", second_price=True)
            ballot = await board.ballot("Sell?", ["yes", "no"], timeout=DAY)
            return sale, ballot.votes

        self.meeting = meeting

    def seats(self):
        """The name of each member, by its seat."""
        pools = PoolManager(self.store)
        members = Members(pools)
        return {members.seat_of(key): members.name_of(key) for key in pools.get_pool("board").agents}

    async def begin(self):
        await self.parked(await self.save_id("minutes", self.ann.submit("minutes")))
        await self.save_id("meeting", self.meeting.submit())
        ballots = PoolBallots(PoolManager(self.store))
        await until(lambda: self.is_stuck and any(ballots.votes(ballot.id) for ballot in ballots.list_open()))
        self.save("seats", self.seats())


class Controls(Program):
    """An operator has paused one tenant of a function, and has limited the function. A task of that tenant waits."""

    def define(self):
        @self.app.task(index=["tenant"])
        async def invoice(tenant: str) -> None:
            self.do(tenant)

        self.invoice = invoice

    async def begin(self):
        operator = Operator(self.store, user="erin")
        operator.pause(self.invoice.name, where={"tenant": "acme"}, reason="unpaid")
        operator.limit(self.invoice.name, running=1)
        await self.invoice.submit("early")
        await self.save_id("paused", self.invoice.submit("acme"))


@dataclass
class Parcel:
    number: int


class Parcels(Program):
    """A task has published an event, and the subscriber for the deployment is in the middle of it."""

    def define(self):
        parcels = self.app.topic("parcels", Parcel)

        @parcels.subscribe(each="deployment")
        async def deliver(parcel: Parcel) -> None:
            await self.hang_until_the_upgrade()
            self.do(f"deliver {parcel.number}")

        @self.app.task(durable=True)
        async def ship() -> None:
            await parcels.publish(Parcel(1))
            await parcels.publish(Parcel(await receive("next", int)))

        self.ship = ship

    async def begin(self):
        await self.parked(await self.save_id("ship", self.ship.submit()))
        await until(lambda: self.is_stuck)


class Trips(Program):
    """Two tasks have restarted and booked. One waits, and the other was cancelled and is in the middle of its undo."""

    def define(self):
        @self.app.step
        async def book(name: str) -> str:
            self.do(f"book {name}")
            return name

        @self.app.step(**({} if VERSION >= (0, 10) else {"undoes": book}))  # `finally` calls it after a success too
        async def unbook(name: str) -> None:
            await self.hang_until_the_upgrade()
            self.do(f"unbook {name}")

        @self.app.task(durable=True)
        async def trip(name: str, leg: int = 1) -> bool:
            if leg == 1:
                await restart(name, 2)
            is_insured = changed("insurance")
            try:
                await book(name)
                await receive("arrived")
            finally:
                await unbook(name)
            return is_insured

        self.trip = trip

    async def begin(self):
        for name in ("waiting", "cancelled"):
            handle = await self.save_id(name, self.trip.submit(name))
            await until(lambda name=name: f"book {name}" in self.effects)
            await self.parked(handle)
        self.app.tasks.cancel_task(handle.id)
        await until(lambda: self.is_stuck)


PROGRAMS = [Receipts, Board, Controls, Parcels, Trips]
