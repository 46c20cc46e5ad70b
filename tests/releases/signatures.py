"""Signatures as short text, such as `async (a, b=, *, c=)`, and whether one accepts every call of another."""

import inspect
import warnings
from contextlib import suppress
from inspect import Parameter

POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
NAMED = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)


def parameters_of(function):
    """The parameters, with the optional keywords that a constructor passes on to its bases in `**options`."""
    found = dict(inspect.signature(function).parameters)
    latest = list(found.values())
    for base in getattr(function, "__mro__", ())[1:]:
        if latest and latest[-1].kind is Parameter.VAR_KEYWORD and inspect.isfunction(vars(base).get("__init__")):
            latest = list(inspect.signature(base.__init__).parameters.values())
            for each in latest:
                if each.kind in NAMED and each.default is not each.empty:
                    found.setdefault(each.name, each.replace(kind=Parameter.KEYWORD_ONLY))
    return sorted(found.values(), key=lambda each: each.kind)


def signature_of(function):
    """The signature without types and default values, or an empty string if there is none."""
    try:
        found = parameters_of(function)
    except (TypeError, ValueError):
        return ""
    parameters = [
        Parameter(each.name, each.kind, default=each.empty if each.default is each.empty else None)
        for each in found
        if each.name not in ("self", "cls")
    ]
    prefix = "async " if inspect.iscoroutinefunction(inspect.unwrap(function)) else ""
    return prefix + str(inspect.Signature(parameters)).replace("=None", "=")


def parse(text):
    return inspect.signature(eval(f"lambda {text.removeprefix('async ')[1:-1].replace('=', '=None')}: None")).parameters


def is_deprecated_keyword(function, keyword):
    """Whether a wrapper takes a keyword that the signature does not show, and warns about it."""
    arguments = {keyword: None, "no_such_keyword": None}
    with suppress(TypeError):
        inspect.signature(function).bind(**arguments)
        return False  # the call would run the function itself
    with warnings.catch_warnings(record=True, action="always") as caught, suppress(TypeError):
        function(**arguments)
    return any(each.category is DeprecationWarning and keyword in str(each.message) for each in caught)


def broken_calls(old_text, function):
    """Yield each way in which a call that fits the old signature fails with `function`."""
    if not old_text or old_text == (new_text := signature_of(function)):
        return
    if not new_text:
        yield "has no signature"
        return
    if old_text.startswith("async") != new_text.startswith("async"):
        yield "changed between async and plain"
    old, new = parse(old_text), parse(new_text)
    kinds = {each.kind for each in new.values()}
    places = dict(enumerate(each for each in new.values() if each.kind in POSITIONAL))
    always_passed = set()
    for place, was in enumerate(old.values()):
        now = new.get(was.name)
        if was.kind is Parameter.POSITIONAL_ONLY:
            now = places.get(place)
            if now is None and Parameter.VAR_POSITIONAL not in kinds:
                yield f"lost {was.name}"
        elif was.kind not in NAMED:
            if was.kind not in kinds:
                yield f"lost {was}"
        elif now is None or now.kind not in NAMED:
            if not is_deprecated_keyword(function, was.name):  # `**options` is no proof that it still works
                yield f"lost {was.name}"
            elif was.kind in POSITIONAL:
                now = places.get(place)  # its successor must stand in its place
                if now is None or now.name in old:
                    yield f"moved {was.name}"
        elif was.kind in POSITIONAL and places.get(place) is not now:
            yield f"moved {was.name}"
        if now is not None and was.default is was.empty:
            always_passed.add(now.name)
    for now in new.values():
        if now.kind in (*POSITIONAL, *NAMED) and now.default is now.empty and now.name not in always_passed:
            yield f"requires {now.name}"
