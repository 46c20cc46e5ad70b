"""Modules, names and members: listed for a release, and looked up in the present code as a program would."""

import dis
import enum
import importlib
import inspect
from functools import cache
from itertools import pairwise
from typing import Protocol

from tests.releases.signatures import broken_calls, signature_of

KINDS = ("module", "name", "member", "base")
VERBS = ("call", "enter", "exit", "aenter", "aexit", "iter", "aiter", "len", "getitem", "contains", "await")
PROTOCOLS = {f"__{verb}__" for verb in VERBS}


def is_ours(value):
    return (inspect.isclass(value) or inspect.isroutine(value)) and str(value.__module__).startswith("converge.")


def public_modules(source):
    for root in source.glob("converge-*/src"):
        for file in root.rglob("*.py"):
            name = ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
            if "._" not in name:
                yield name


@cache
def assigned_by(function):
    """The attributes that a method sets on `self`."""
    steps = [each for each in dis.get_instructions(function) if each.opname != "EXTENDED_ARG"]
    return {
        step.argval
        for load, step in pairwise(steps)
        if step.opname == "STORE_ATTR" and "self" in (load.argval if isinstance(load.argval, tuple) else [load.argval])
    }


def members_of(cls):
    """The public members, with those that only instances have. A contract suite may rename its tests."""
    names = set()
    for base in filter(is_ours, cls.__mro__):
        names.update(vars(base), inspect.get_annotations(base))
        if inspect.isfunction(constructor := inspect.unwrap(base.__init__)):
            names.update(assigned_by(constructor))
    return {name for name in names if name in PROTOCOLS or not name.startswith(("_", "test_", "pytestmark"))}


def python_api(source):
    """Yield (path, kind, signature). The members of a class are listed once, under its shortest path."""
    described = set()
    for path in sorted(public_modules(source), key=lambda name: (name.count("."), name)):
        module = importlib.import_module(path)
        yield (path,), "module", ""
        for name in getattr(module, "__all__", ()):
            value = getattr(module, name)
            # The signature of an enum depends on the version of Python.
            has_signature = is_ours(value) and not isinstance(value, enum.EnumType)
            has_signature = has_signature and Protocol not in getattr(value, "__bases__", ())
            yield (path, name), "name", signature_of(value) if has_signature else ""
            if is_ours(value) and inspect.isclass(value) and value not in described:
                described.add(value)
                yield from class_api((path, name), value)


def class_api(path, cls):
    for name in members_of(cls):
        member = getattr(cls, name, None)
        is_method = inspect.isfunction(member) or inspect.ismethod(member)
        yield (*path, name), "member", signature_of(member) if is_method else ""
    if issubclass(cls, Exception):  # programs catch errors by their bases
        for base in cls.__mro__[1:]:
            if base not in Exception.__mro__ and not base.__name__.startswith("_"):
                yield (*path, base.__name__), "base", ""


def look_up(entry):
    """The present value of an entry, or None if only instances have one. Raises ImportError or AttributeError."""
    kind, target = entry.split()
    path, _, qualified = target.partition(":")
    name, _, member = qualified.partition(".")
    module = importlib.import_module(path)
    value = getattr(module, name) if name else module
    if not member:
        return value
    if kind == "base":
        if member in [base.__name__ for base in value.__mro__]:
            return None
    elif member not in PROTOCOLS and hasattr(value, member):  # every class has a `__call__`, from `type`
        return getattr(value, member)
    elif member in members_of(value):
        return getattr(value, member, None)
    raise AttributeError(entry)


def python_losses(entries):
    """Yield the entries that are gone or break a call. A missing name stands for its members too."""
    missing = set()
    for entry, signature in entries.items():
        kind, target = entry.split(maxsplit=1)
        if kind not in KINDS or (kind in ("member", "base") and target.rpartition(".")[0] in missing):
            continue
        try:
            value = look_up(entry)
        except (ImportError, AttributeError):
            missing.add(target)
            yield entry
        else:
            yield from (f"{entry} {problem}" for problem in broken_calls(signature, value))
