"""Checking an agent's trust against a threshold. Any failure counts as not trusted."""

import logging
from typing import Protocol

from converge.core._describe import class_name, describe_answer, error_text

__all__ = ["GivesTrust", "reaches"]

_log = logging.getLogger(__name__)


class GivesTrust(Protocol):
    """The read side of a trust model."""

    def get_trust(self, agent_id: str) -> float:
        """Return the trust of `agent_id`, 0 to 1. May raise: then the agent is not trusted."""


def reaches(model: GivesTrust, agent_id: str, threshold: float) -> bool:
    """Return whether `model` gives the agent a trust of at least `threshold`.

    If the model raises, or returns anything but a number from 0 to 1, log that and return False. Never raises.
    """
    try:
        trust: object = model.get_trust(agent_id)
    except Exception as error:  # noqa: BLE001  # whatever a model raises is a denial
        _log.warning(
            "%r is not trusted: %s raised %s: %r", agent_id, class_name(model), type(error).__name__, error_text(error)
        )
        return False
    if not isinstance(trust, int | float) or isinstance(trust, bool) or not 0 <= trust <= 1:
        _log.warning(
            "%r is not trusted: %s returned %s, not a number from 0 to 1",
            agent_id,
            class_name(model),
            describe_answer(trust),
        )
        return False
    return trust >= threshold
