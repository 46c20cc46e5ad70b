"""Read the parameters of a user's function alike on every Python."""

import inspect
import sys
from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return `inspect.signature(function)`, also if a hint uses a name that is imported only for type checkers."""
    if sys.version_info >= (3, 14):  # such a hint needs no quotes there, and raises NameError when it is read
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)
