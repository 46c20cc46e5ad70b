"""The plain and the exact form of numpy's arrays. Only a process that reads a stored array imports numpy."""

from importlib import import_module
from typing import Any, Final

ARRAY: Final = "numpy:ndarray"
"""The name of the class in the exact form."""


def plain_array(array: Any) -> object:  # noqa: ANN401  # numpy is optional
    """Return `array` as nested lists."""
    # `tolist` gives bare numbers for times in nanoseconds.
    has_times = array.dtype.kind in "mM"
    return array.astype(str).tolist() if has_times else array.tolist()


def array_parts(array: Any) -> list[object] | None:  # noqa: ANN401  # as above
    """Return the type of the items of `array`, its shape and its content. None if those would not restore it."""
    if type(array) is not import_module("numpy").ndarray or array.dtype.kind in "VT":  # records, or texts of any size
        return None
    content = array.ravel().tolist() if array.dtype.hasobject else array.tobytes()
    return [array.dtype.str, [*array.shape], content]


def array_from(parts: Any) -> object:  # noqa: ANN401  # from `array_parts`
    """The inverse of `array_parts`. Raises `TypeError` if numpy is not installed."""
    try:
        numpy = import_module("numpy")
    except ImportError:
        raise TypeError("it has an array of numpy; install numpy in this process too") from None
    item_type, shape, content = parts
    if isinstance(content, bytes):
        return numpy.frombuffer(content, item_type).reshape(shape).copy()
    return numpy.fromiter(content, object, len(content)).reshape(shape)
