"""Replaces the services of examples/pipeline, and logs when each call begins and ends."""

import asyncio
import json
import os
import random
import time
from pathlib import Path

from converge.core.tools import current_call


async def serve(result, key, *, reads_for=None):
    def log(event):
        with Path(os.environ["SERVICE_LOG"]).open("a") as file:
            file.write(json.dumps([time.monotonic(), os.getpid(), event, result, key, reads_for]) + "\n")

    log("begin")
    try:
        await asyncio.sleep(3600 if reads_for == "stuck" else random.uniform(0.1, 0.8))
    finally:
        log("end")
    return result


async def read(tenant, document):
    return await serve(f"{tenant}/{document}", current_call().once_key, reads_for=tenant)


async def summarize(text):
    return await serve(text.upper(), current_call().once_key)


async def publish(tenant, summaries, *, idempotency_key):
    return await serve(" ".join(summaries), idempotency_key)
