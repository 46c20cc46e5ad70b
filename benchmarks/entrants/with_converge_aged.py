"""A shop with chats and sleeping workflows, for aged.py."""

import asyncio
import os
import time
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx
from _common import mark
from starlette.requests import Request

from converge.app import App, Member, current_call, recall, remember, sleep, tool
from converge.chat import ChatUser, chat_api
from converge.coordination.approvals import Approvals
from converge.extensions.llm import ChatMessage, LLMAgent, Reply, ScriptedProvider, ToolCall

DAY = 86_400
STEPS_FILE = Path("steps")  # a line for each run of `work`
END_FILE = Path("end")  # its existence ends each `shift`

app = App()


@tool
async def refund(euros: int) -> str:
    """Pay the customer back."""
    return "paid"


@tool(approval=True)
async def cancel_order(order: int) -> str:
    """Cancel an order."""
    return "cancelled"


async def reply_to(messages: Sequence[ChatMessage]) -> Reply | str:
    last = messages[-1]
    if last.role == "tool":
        return "Your order is cancelled. " + "Sorry! " * 150
    if "Cancel" in last.content:
        calls = (
            ToolCall("1", "cancel_order", {"order": 7}),
            ToolCall("2", "refund", {"euros": 5}),
            ToolCall("3", "remember", {"about": "size", "fact": "42"}),
        )
        return Reply("", calls)
    if "Think" in last.content:
        mark(last.content)
        await asyncio.sleep(DAY)
    return "Hello."


def login(request: Request) -> ChatUser:
    may: dict[str, dict[str, object]] = {"recall": {}, "remember": {}, "cancel_order": {}}
    may["refund"] = {"euros": {"total": 80, "per": DAY}}
    return ChatUser(request.headers["x-user"], may=may, budget={"requests": 200, "per": DAY})


tools: list[Any] = [refund, cancel_order, recall, remember]
desk = app.add("desk", LLMAgent, ScriptedProvider(reply_to), tools=tools, budget={"requests_per_minute": None})
web = chat_api(app, desk, user=login, may_approve=["cancel_order"], may_delete=True, if_busy="stop")


class Reviewer(Member):
    def vote(self, question: object, options: list[str]) -> str:
        return options[0]


panel = app.pool("panel", governance="democratic")
panel.add(app.add("reviewer", Reviewer))


@app.task
async def welcome(user: str) -> None: ...


@app.task
async def export(user: str) -> None:
    raise LookupError("no address")


@app.step
async def close_account(user: str) -> None: ...


@app.workflow
async def membership(user: str) -> None:
    await panel.vote("May this user join?", ["yes", "no"])
    await welcome.submit(user)
    try:
        await sleep("a year", timedelta(days=365))
    finally:
        await close_account(user)


def note_step(number: int) -> bool:
    """Note that a step runs, and return whether it is the last."""
    with STEPS_FILE.open("a") as file:
        print(current_call().task_id, number, os.getpid(), time.monotonic(), file=file)
    return END_FILE.exists()


@app.step
async def work(number: int) -> bool:
    is_last = note_step(number)
    await asyncio.sleep(0.5)
    return is_last


@app.workflow(concurrency=4)
async def shift() -> None:
    number = 0
    while not await work(number):
        number += 1


def setup() -> None:
    app.tasks.get_task("none")


def join(user: str, days_ago: float) -> str:
    """Let a user's export fail and their membership begin, in the past. Return the id of the membership."""

    async def run() -> str:
        await asyncio.gather(export.submit(user), return_exceptions=True)
        handle = await membership.submit(user).stored()
        await asyncio.to_thread(wait_until_asleep, handle.id)
        return handle.id

    now = time.time
    with patch("time.time", lambda: now() - days_ago * DAY):
        return app.run(run())


def wait_until_asleep(task_id: str) -> None:
    while "a year" not in str(app.tasks.history(task_id)[-1]):
        time.sleep(0.1)


def chat(user: str) -> None:
    """Have a chat that leaves an ended approval, a total, a budget and a fact."""
    body = {"id": "order", "message": {"id": "1", "role": "user", "parts": [{"type": "text", "text": "Cancel it."}]}}

    async def run() -> None:
        transport = httpx.ASGITransport(web)
        async with httpx.AsyncClient(transport=transport, base_url="http://shop", headers={"x-user": user}) as client:
            await client.post("/chat", json=body)
            approvals = Approvals(app.tasks.store)
            (request,) = approvals.waiting()
            approvals.approve(request.id, by=user)
            await client.get("/chat/order/stream")
            thread = await client.get("/chat/order")
            assert "is cancelled" in thread.text, thread.text

    app.run(run())


def submit_shifts(count: int) -> list[str]:
    return [shift.submit().id for _ in range(count)]
