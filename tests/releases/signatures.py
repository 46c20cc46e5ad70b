"""Signatures as short text, such as `async (a, b=, *, c=)`, and whether one accepts every call of another."""

import inspect
from inspect import Parameter

POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
NAMED = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)


def signature_of(function):
    """The signature without types and default values, or an empty string if there is none."""
    try:
        found = inspect.signature(function).parameters.values()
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


def takes_unlisted(function, keyword):
    """Whether a wrapper takes a deprecated keyword that the signature, which has no `**`, does not show."""
    try:
        function(**{keyword: None}, no_such_keyword=None)  # the error names the first unknown one; the body never runs
    except TypeError as error:
        return "no_such_keyword" in str(error)
    return False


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
            # `**options` is no proof that the argument still works.
            if was.kind in POSITIONAL or Parameter.VAR_KEYWORD in kinds or not takes_unlisted(function, was.name):
                yield f"lost {was.name}"
        elif was.kind in POSITIONAL and places.get(place) is not now:
            yield f"moved {was.name}"
        if now is not None and was.default is was.empty:
            always_passed.add(now.name)
    for now in new.values():
        if now.kind in (*POSITIONAL, *NAMED) and now.default is now.empty and now.name not in always_passed:
            yield f"requires {now.name}"
