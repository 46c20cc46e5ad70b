"""Walks from the agent of a framework to the objects that it uses, without running any of the user's code."""

import dis
import sys
from contextlib import suppress
from functools import partial
from types import CodeType, FunctionType, MethodType
from typing import Any, Final
lazy from collections.abc import Collection, Iterable, Iterator

_MAX_ITEMS: Final = 1_000  # a larger collection holds data, and not tools


def reachable_from(roots: Iterable[object], parts: tuple[type, ...]) -> list[object]:
    """Return `roots` and all that they lead to.

    It enters collections, the attributes of callable objects and of instances of `parts`, and the variables that
    functions use. So it finds an agent that a tool asks, and a tool that a node invokes.
    """
    libraries = {"converge", *sys.stdlib_module_names, *map(_package_of, parts)}
    found: dict[int, object] = {}
    unvisited = [*roots]
    while unvisited:
        value = unvisited.pop()
        if id(value) not in found:
            found[id(value)] = value
            unvisited += _contents_of(value, parts, libraries)
    return [*found.values()]


def _contents_of(value: Any, parts: tuple[type, ...], libraries: Collection[str]) -> Iterable[object]:  # noqa: ANN401  # any object
    kind = type(value)  # `isinstance` would evaluate a lazy proxy
    if kind in (dict, list, tuple, set):
        items = value.values() if kind is dict else value
        return [*items] if len(items) <= _MAX_ITEMS else ()
    if kind is partial:
        return value.func, value.args, value.keywords
    if kind is MethodType:
        return value.__func__, *_attributes_of(value.__self__, parts)
    if kind is FunctionType:
        return _variables_of(value, libraries)
    return _attributes_of(value, parts) if callable(value) or issubclass(kind, parts) else ()


def _attributes_of(value: object, parts: tuple[type, ...]) -> list[object]:
    kind = type(value)
    # An object of Converge leads to other agents of the app, which answer for their own servers.
    is_of_converge = _package_of(kind) == "converge" and not issubclass(kind, parts)
    if is_of_converge or issubclass(kind, type):
        return []
    try:
        return [*object.__getattribute__(value, "__dict__").values()]
    except AttributeError:
        return []


def _variables_of(function: FunctionType, libraries: Collection[str]) -> Iterator[object]:
    yield function.__defaults__
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents
    # The globals of a library may hold the agents of the whole program.
    package = function.__globals__.get("__name__", "").partition(".")[0]
    if package not in libraries:
        yield from map(function.__globals__.get, _global_names(function.__code__))


def _global_names(code: CodeType) -> Iterator[str]:
    yield from (step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL")
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _global_names(constant)


def _package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]
