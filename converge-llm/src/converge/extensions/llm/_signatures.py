"""Read the parameters of a user's function."""

import inspect
from annotationlib import Format
lazy from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return `inspect.signature(function)`, also if a hint uses a name that is imported only for type checkers."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
