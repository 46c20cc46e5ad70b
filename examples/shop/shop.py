"""A shop: managers vote on large orders, couriers bid for parcels, and a model answers complaints."""

import random
from dataclasses import dataclass

from shop_services import model, request

from converge.app import App, GiveUp, Limit, Member
from converge.core.identity import Identity
from converge.core.task import Task
from converge.core.tools import current_call, tool
from converge.extensions.llm import LLMAgent

app = App()
managers = app.pool("managers", governance="democratic")
couriers = app.pool("couriers")


async def once(action: str, subject: object, detail: object = None) -> None:
    """Call an outside service. A call in flight can run again after a crash, and then has the same key."""
    await request(action, subject, detail, key=current_call().once_key)


class Manager(Member):
    def __init__(self, identity: Identity, ceiling: int) -> None:
        super().__init__(identity)
        self.ceiling = ceiling

    def vote(self, question: dict[str, int], options: list[str]) -> str:
        return "accept" if question["price"] <= self.ceiling else "reject"


class Courier(Member):
    def bid(self, item: int) -> float:
        return random.uniform(4, 9)  # noqa: S311 - a price, not a secret

    async def work(self, task: Task) -> None:
        await once("ship", task.inputs["number"], self.name)


for name, ceiling in {"ann": 200, "bob": 500, "cy": 1000}.items():
    managers.add(app.add(name, Manager, ceiling))
for name in ("van", "bike", "drone"):
    couriers.add(app.add(name, Courier))


@dataclass
class Sold:
    number: int
    courier: str


sales = app.topic("sales", Sold)


@app.step(retries=3)
async def file_decision(number: int, decision: str | None) -> None:
    await once("decision", number, decision)


@app.step(retries=3)
async def refund(number: int) -> None:
    await once("refund", number)  # the bank pays back what it has charged for the order, if anything


@app.step(retries=3, compensate=refund)
async def charge(number: int, price: int) -> None:
    await once("charge", number, price)


@app.task(retries=1, limits=[Limit(running=2, per="tenant")])
async def pack(tenant: str, number: int) -> None:
    await once("pack", number, tenant)


@app.step(retries=3)
async def recall(number: int) -> None:
    await once("recall", number)  # the parcel comes back, if it has left


@app.workflow(compensate=recall)
async def deliver(number: int) -> str:
    sale = await couriers.auction(number, reverse=True, timeout=3600)  # a failover can outlast the default
    if sale is None:
        raise GiveUp(f"no courier has bid for order {number}")
    await app.agents[sale.winner].ask("Deliver it.", number=number)
    return sale.winner


@app.workflow(index=["tenant"])
async def order(tenant: str, number: int, price: int) -> str:
    if price > 100:
        decision = await managers.vote({"number": number, "price": price}, ["accept", "reject"], timeout=3600)
        await file_decision(number, decision)
        if decision != "accept":
            raise GiveUp(f"the managers have not accepted order {number}")
    await charge(number, price)
    await pack.submit(tenant, number)
    courier = await deliver.submit(number)
    await sales.publish(Sold(number, courier))
    return courier


@sales.subscribe(each="deployment")
async def send_receipt(sold: Sold) -> None:
    await once("receipt", sold.number, sold.courier)


@tool
async def give_voucher(number: int) -> str:
    """Send the customer of an order a voucher."""
    await once("voucher", number)
    return "sent"


desk = app.add("desk", LLMAgent, model, "You answer the complaints of customers.", tools=[give_voucher], concurrency=10)


@app.workflow(budget={"requests": 10})
async def complain(number: int, text: str) -> str:
    return await desk.ask(f"Order {number}: {text}")


@app.every("@hourly")
async def take_stock() -> None:
    await once("stock", str(current_call().scheduled_at))
