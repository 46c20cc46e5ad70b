"""Agreement by counting votes."""

from converge._features.polls.consensus import Consensus
from converge.core._deprecated import keep_old_names

__all__ = ["Consensus"]

keep_old_names(__name__)
