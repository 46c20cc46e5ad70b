"""The calls of the completed turns of an `LLMAgent`, as its session stores them. No I/O.

They stand where an adapter stores its own messages: as a text, in a dict after the two texts of an exchange.
That dict may be missing.
"""

import hashlib
import math
from contextlib import suppress
from typing import Any, Final
lazy from collections.abc import Sequence

import msgspec

from converge.extensions.llm._history.exchanges import Exchange, bytes_of, without_gap

_KEY: Final = "LLMAgent"
_BLOCKS_IN_ROOM: Final = 4


class KeptCall(msgspec.Struct, frozen=True):
    """A call that was made. `arguments` and `result` are JSON."""

    id: str
    function: str
    """The name that the model has called."""
    tool: str | None
    """The agent's name of the tool; None for a decision, such as `SubmitTask`."""
    arguments: str
    result: str


class KeptRound(msgspec.Struct, frozen=True):
    """A reply with calls."""

    text: str
    calls: list[KeptCall]


class _KeptTurn(msgspec.Struct, frozen=True):
    user: str | None
    """A digest of the user for whom the calls were made."""
    rounds: list[KeptRound]


def calls_as_extras(rounds: list[KeptRound], user: str | None) -> tuple[dict[str, str]]:
    """Return the `extras` of the exchange whose turn has made the calls in `rounds` for `user`."""
    return ({_KEY: msgspec.json.encode(_KeptTurn(_digest_of_user(user), rounds)).decode()},)


def calls_in_stored(stored: Sequence[Any]) -> tuple[dict[str, str], ...]:
    """Return the `extras` of a `stored` exchange, without what another kind of agent has added."""
    extra = stored[2] if len(stored) > 2 else None
    if isinstance(extra, dict) and isinstance(extra.get(_KEY), str):
        return ({_KEY: extra[_KEY]},)
    return ()


def rounds_of(exchange: Exchange, user: str | None) -> list[KeptRound]:
    """Return the calls of `exchange`, if they were made for `user`. A session may have begun without a user."""
    if exchange.extras:
        with suppress(msgspec.DecodeError):  # a later release has stored another form; the words are enough
            turn = msgspec.json.decode(exchange.extras[0][_KEY], type=_KeptTurn)
            if turn.user == _digest_of_user(user):
                return turn.rounds
    return []


def size_of_calls(extras: Sequence[dict[str, str]]) -> int:
    """Return the bytes that the `extras` of an exchange take in the store."""
    return sum(len(extra[_KEY].encode()) for extra in extras)


def turns_since_first_calls(history: Sequence[Exchange]) -> int:
    """Return how many exchanges there are from the first one with calls to the end."""
    return next((len(history) - index for index, exchange in enumerate(history) if exchange.extras), 0)


def without_first_calls(history: list[Exchange], count: int) -> list[Exchange]:
    """Return `history` without the calls of its first `count` exchanges."""
    older = [exchange._replace(extras=()) if exchange.extras else exchange for exchange in history[:count]]
    return older + history[count:]


def count_beyond_bytes(history: list[Exchange], max_bytes: int) -> int:
    """Return how many of the first exchanges have to lose their calls for `history` to fit into `max_bytes`."""
    sizes = [size_of_calls(exchange.extras) for exchange in history]
    return count_to_lose_calls(sizes, max_bytes - bytes_of(without_gap(history)), max_bytes)


def count_to_lose_calls(sizes: Sequence[int], free_bytes: int, room: int) -> int:
    """Return how many of the first turns lose their calls, of these `sizes`, so that the rest fit into `free_bytes`.

    A vendor's cache serves a prompt only as far as it begins like an earlier one. So the calls go in blocks, each a
    quarter of the whole `room`, and the count stays the same while a prompt grows within a block.
    """
    total = sum(sizes)
    excess = total - max(free_bytes, 0)
    if excess <= 0:
        return 0
    block = max(room // _BLOCKS_IN_ROOM, 1)
    wanted = math.ceil(excess / block) * block
    freed = 0
    for count, size in enumerate(sizes):
        has_latest_calls = freed + size == total  # the next turn needs those most
        if freed >= wanted or (freed >= excess and has_latest_calls):
            return count
        freed += size
    return len(sizes)


def _digest_of_user(user: str | None) -> str | None:
    return None if user is None else hashlib.sha256(user.encode(errors="replace")).hexdigest()[:32]
