"""What the writer of the stores and their tests agree on: time, keys and values. Runs under every release."""

import asyncio
import hashlib
import importlib.metadata
import time
from contextlib import contextmanager
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

VERSION = tuple(int(number) for number in importlib.metadata.version("converge-core").split(".")[:2])
"""That of the installed release, such as (0, 9)."""
DAY = 86_400
WRITTEN_AT = 1_767_225_600  # 1 January 2026
VALUE = {"text": "Zoë 東京\n", "bytes": b"\0\xff", "list": [1, 2.5, None, True], "big": 2**63 - 1}
LONG_KEY = "mine:é/" + "k" * 200
POSTER = bytes(range(256)) * 3_000  # above what a guest may send in one piece
AGED_TASKS = [f"aged{number:03}" for number in range(130)]  # ended tasks are listed and deleted in batches
CROWD = [f"voter{number:02}" for number in range(70)]  # the first release kept 64 votes in a record
POOL = {
    "id": "listed",
    "topics": ["code"],
    "admission_policy": {"use": "whitelist", "agents": ["ann", "bob"]},
    "governance": {"use": "quorum", "quorum": 0.6},
    "trust_model": "default",
    "trust_threshold": 0.5,
}


@contextmanager
def clock_set_to(moment):
    """Let the wall clock run on from `moment`, in Unix seconds."""
    offset = moment - time.monotonic()

    def now():
        return time.monotonic() + offset

    with patch.multiple(time, time=now, time_ns=lambda: int(now() * 1e9)):
        yield


def identity(name):
    from converge.core.identity import Identity  # record.py sets the clock before Converge is imported

    seed = hashlib.sha256(name.encode()).digest()
    return Identity(Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw(), seed)


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110  # there is no event to wait for
            await asyncio.sleep(0.005)


class Model:
    """A language model that notes its prompts and decides nothing."""

    def __init__(self):
        self.prompts = []

    def chat(self, messages, **options):
        self.prompts.append(repr(messages))
        return "[]"
