"""Telling a function that a notebook defines again from another one of the same name."""

from __future__ import annotations

import inspect
import sys
from pathlib import Path
from typing import Any

__all__ = ["is_redefinition"]


def is_redefinition(old: Any, new: Any) -> bool:  # noqa: ANN401  # functions, classes, or their wrappers
    """Return whether `new` has the name and the module of `old`, and comes from a later cell or prompt."""
    old, new = inspect.unwrap(old), inspect.unwrap(new)
    name = getattr(new, "__qualname__", "<lambda>")
    if "<lambda>" in name or (getattr(old, "__qualname__", None), old.__module__) != (name, new.__module__):
        return False
    if old is not new and getattr(old, "__code__", old) is getattr(new, "__code__", new):  # two closures of a factory
        return False
    scope = getattr(new, "__globals__", None) or getattr(sys.modules.get(new.__module__), "__dict__", {})
    file = scope.get("__file__")
    if file is None or not Path(file).is_file():
        return True
    # The prompt of `python -i script.py`, or one of Python 3.13, has the globals of a file.
    return hasattr(new, "__code__") and new.__code__.co_filename.startswith(("<stdin", "<python-input", "<console"))
