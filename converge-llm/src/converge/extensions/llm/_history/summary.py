"""Which exchanges a summary replaces, and how they are shown to the function that writes it. No I/O."""

from converge.extensions.llm._history.exchanges import Exchange, Room, latest


def older_half(history: list[Exchange], room: Room) -> list[Exchange]:
    """Return the first exchanges of a history that has outgrown `room`, and none of one that has not."""
    if room.holds(history):
        return []
    newer = latest(history, Room(room.exchanges // 2, room.bytes // 2))
    return history[: -max(len(newer), 1)]


def as_text(history: list[Exchange]) -> str:
    """Return the exchanges as a dialogue."""
    return "\n\n".join(f"user: {exchange.question}\nassistant: {exchange.answer}" for exchange in history)
