"""Takes the place of the example's `shop_services`: the same ledger, behind a network that is slow and loses replies.

It logs each call, so that the oracle sees the repeats too, and what ran at the same time.
"""

import asyncio
import os
import random
import sqlite3
import time
from contextlib import closing

import reliable_services
from reliable_services import LEDGER, model

__all__ = ["model", "request"]


def execute(statement, *values):
    with closing(sqlite3.connect(LEDGER, timeout=60)) as ledger, ledger:
        ledger.execute("PRAGMA synchronous = OFF")
        return ledger.execute(statement, values).fetchall()


async def request(action, subject, detail=None, *, key):
    is_first = not execute("SELECT 1 FROM calls WHERE action = ? AND subject = ?", action, subject)
    chance = random.Random(f"{os.environ['SHOP_SEED']} {action} {subject}")
    values = (action, subject, detail, key, os.getpid(), time.time())
    [(row,)] = execute("INSERT INTO calls VALUES (?, ?, ?, ?, ?, ?, NULL) RETURNING rowid", *values)
    try:
        await asyncio.sleep(chance.uniform(0, 0.2))
        if execute("SELECT 1 FROM outages WHERE action = ? AND subject = ?", action, subject):
            raise ConnectionError(f"the service for {action} is down")
        await reliable_services.request(action, subject, detail, key=key)
        await asyncio.sleep(chance.uniform(0, 1.5 if action == "pack" else 0.5))
        if is_first and chance.random() < 0.1:
            raise ConnectionError(f"the reply to {action} is lost")
    finally:
        execute("UPDATE calls SET ended = ? WHERE rowid = ?", time.time(), row)
