"""Colours: a made-up feature that goes through the release gate. Programs in other processes import this module too."""

from converge.coordination._gate import GATED_CONSTRAINTS
from converge.coordination._tasks import rules

CONSTRAINT = "made_up_colour"  # no other test may use this name, because the check of constraints is cached
FEATURE = "colours"


def install(setattr_=setattr, setitem=dict.__setitem__):
    """Make the constraint known and gated. A test passes the methods of `monkeypatch`, which undo that."""
    setattr_(rules, "CONSTRAINTS", rules.CONSTRAINTS | {CONSTRAINT})
    setitem(GATED_CONSTRAINTS, CONSTRAINT, FEATURE)


def coloured(function):
    """Return a task function whose tasks use the feature, as an option of `options` would make them."""
    changed = function.options()
    changed._constraints = {**function._constraints, CONSTRAINT: "red"}
    return changed
