"""Graphs for `converge run`. They log to `effects` in its folder, and pause at each NAME while `hold-NAME` exists."""

import time
from pathlib import Path

from graphs import Scripted
from langchain.agents import create_agent

from converge.core.tools import current_call


def effect(name):
    with Path("effects").open("a") as file:
        print(name, current_call().once_key, file=file)
    while Path(f"hold-{name}").exists():
        time.sleep(0.01)
    if Path(f"fail-{name}").exists():
        raise ConnectionError(name)


def look_up(what: str) -> str:
    """Look something up."""
    effect(what)
    return "found"


def pay(amount: int) -> str:
    """Pay."""
    effect("pay")
    return "paid"


def script(messages):
    turn = sum(each.type == "ai" for each in messages)
    effect(f"call{turn + 1}")
    return [[("look_up", {"what": "order"}), ("look_up", {"what": "stock"})], [("pay", {"amount": 5})], "Paid."][turn]


graph = create_agent(Scripted(script=script), [look_up, pay])
