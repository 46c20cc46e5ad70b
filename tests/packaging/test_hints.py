"""Python evaluates a hint or a lazy import only when it is read, so a wrong one would first fail for a user.

`inspect.signature`, `mock.create_autospec` and `inspect.getmembers` read them.
"""

import inspect
from annotationlib import get_annotations
from functools import cached_property
from importlib import import_module

from tests.packaging.test_modules import module_files

PROGRAMS = ("__main__", "start_child")  # importing them runs them


def modules():
    return [import_module(name) for name in sorted(module_files()) if not name.endswith(PROGRAMS)]


def definitions(owner, module):
    """The functions and classes that `module` defines in `owner`, with the members of those classes."""
    for member in [*vars(owner).values()]:
        if isinstance(member, property):
            member = member.fget
        elif isinstance(member, cached_property):
            member = member.func
        elif isinstance(member, classmethod | staticmethod):
            member = member.__func__
        if (inspect.isfunction(member) or inspect.isclass(member)) and member.__module__ == module.__name__:
            yield member
            if inspect.isclass(member) and member is not owner:
                yield from definitions(member, module)


def is_private_function(definition):
    """Whether it belongs to no class, and only its module calls it. Nothing reads its hints."""
    return (
        inspect.isfunction(definition)
        and definition.__qualname__ == definition.__name__
        and definition.__name__[0] == "_"
    )


def test_each_lazy_import_finds_its_name():
    for module in modules():
        inspect.getmembers(module)


def test_each_hint_can_be_evaluated():
    """Put a hint in quotes if only a type checker understands it, as with `count[int]`."""
    found = [
        (module, definition)
        for module in modules()
        for definition in definitions(module, module)
        if not is_private_function(definition)
    ]
    failures = []
    for module, definition in found:
        try:
            get_annotations(definition)
        except Exception as error:
            failures.append(f"{module.__name__}.{definition.__qualname__}: {error!r}")
    assert len(found) > 10_000
    assert failures == []
