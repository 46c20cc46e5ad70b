"""Noticing that NATS has lost data: the sequence numbers of a stream have gone back.

Running agents then restore their mailboxes and subscriptions. If the disk was wiped, a stopped agent has no mailbox
until it starts again.
"""

import logging
lazy from collections.abc import Callable

_log = logging.getLogger("converge.network.transport.nats")


class LossDetector:
    """Follows the sequence numbers of the stream `name`. Logs each loss once, and calls `on_loss`."""

    def __init__(self, name: str, on_loss: Callable[[], None]) -> None:
        self._name = name
        self._on_loss = on_loss
        self._highest = 0  # that the stream is known to have given out
        self._losses = 0

    def note(self, sequence: int) -> None:
        """Note that the stream has given out this number."""
        self._highest = max(self._highest, sequence)

    def begin_check(self) -> Callable[[int], None]:
        """Call this before a request, and its result with the stream's last number according to the answer.

        Answers can overtake each other, so only what was known before the request proves a loss.
        """
        expected = self._highest
        losses = self._losses

        def check(last: int) -> None:
            if last < expected and losses == self._losses:
                self._report(expected, last)
            self.note(last)

        return check

    def _report(self, expected: int, last: int) -> None:
        _log.error(
            "NATS has lost data: the stream %s is back at message %d, from %d. Agents get new messages, but those that "
            "waited may be gone. Check the server's disk; to survive this, run a cluster and set replicas = 3",
            self._name,
            last,
            expected,
        )
        self._highest = last
        self._losses += 1
        self._on_loss()
