"""Whether a new call gives its function the same values as a recorded one, however each is written. No I/O.

A *variant* is one way to write a call: with `20` or with `20.0`, and with or without a value that is the default. A
journal finds a call by a digest of its variant, so a backtest tries the variants that the past may have used.
"""

from copy import deepcopy
from functools import partial
from itertools import chain, combinations, islice, product
from typing import Any, Final
lazy from collections.abc import Collection, Iterable, Iterator, Mapping

from converge._backtest.call_texts import VERBS
from converge.app._workflows.identity.call_identity import identity_of
from converge.app._workflows.identity.call_terms import FunctionTerms, ToolTerms, default_digest, is_whole
lazy from converge._backtest.past import PastCall
lazy from converge.app._workflows.identity.call_identity import Request
lazy from converge.app._workflows.identity.call_terms import Path
lazy from converge.core.plain import Plain

_MAX_VARIANTS: Final = 3_000  # their number grows exponentially with the parameters
_ABSENT: Final[Any] = sentinel("_ABSENT")


def identities_of(
    request: Request, approved: Request | None, recorded: Iterable[PastCall], hidden: Collection[str]
) -> Iterator[str]:
    """Yield the identity of each variant of a call, its own first. An approval has those of its `approved` step."""
    if approved is None:
        yield from (identity_of(variant, hidden) for variant in _variants(request, recorded, hidden))
        return
    yield identity_of(request, hidden)
    for variant in _variants(approved, recorded, hidden):
        content = variant.arguments if variant.content is None else variant.content
        yield identity_of(request._replace(content=content), hidden)


def entry_key_of_approved(request: Request) -> str:
    """Return the entry key of the step for which `request` asks a person; "" for any other call."""
    is_approval = request.kind == "approval" and isinstance(request.arguments, list)
    return str(request.arguments[0]) if is_approval else ""  # type: ignore[index]  # it is a list then


def finding_on_new(request: Request, text: str, replaced: PastCall | None, hidden: Collection[str]) -> tuple[str, str]:
    """Return the finding on a call that equals no recorded one, and its headline. `text` words that call."""
    verb = VERBS[request.kind]
    if replaced is None:
        return f"would {verb} {text}", f"would also {verb} {request.name}"
    flipped = [name for name in changed_defaults(request, replaced) if name in left_at_default(request)]
    if flipped:
        change = f"with another default for {', '.join(flipped)}"
        return f"would {verb} {text} {change}", f"would {verb} {request.name} {change}"

    is_telling = replaced.text not in (text, request.name)
    text += f" in place of {replaced.text}" if is_telling else ", which had other arguments"
    text += ", which was refused" if is_telling and replaced.was_refused else ""
    changed = ", ".join(_changed_parameters(request, replaced, hidden)) or "arguments"
    return f"would {verb} {text}", f"would {verb} {request.name} with other {changed}"


def _variants(request: Request, recorded: Iterable[PastCall], hidden: Collection[str]) -> Iterator[Request]:
    """Yield `request`, and then its other variants. A tool's are among the `recorded` calls, which a model wrote."""
    yield request
    terms = request.terms
    if isinstance(terms, ToolTerms):
        for past in recorded:
            if past.name == request.name and _gives_tool_the_same(terms, past, hidden):
                yield request._replace(content=past.arguments)
        return

    earlier = [*request.earlier()]  # as before a deploy added defaults
    yield from (request._replace(arguments=arguments) for arguments in earlier)
    if isinstance(terms, FunctionTerms):
        # An argument may have been left out if it is the default now, or was the default then.
        omissible = {(name, default_digest(default)) for name, default in terms.defaults.items()}
        for past in recorded:
            if past.name == request.name:
                omissible.update(past.terms.get("default_digests", {}).items())
        vary = partial(_argument_variants, defaults=terms.defaults, omissible=omissible)
        forms = chain.from_iterable(map(vary, [request.arguments, *earlier]))
        yield from (request._replace(arguments=arguments) for arguments in islice(forms, _MAX_VARIANTS))


def changed_defaults(request: Request, past: PastCall) -> list[str]:
    """Return the parameters that the past has left at a default, and that now get another value."""
    terms = request.terms
    if isinstance(terms, ToolTerms):
        filled = _with_defaults(terms, terms.arguments)
        paths = [
            path for path, default in _recorded_defaults(past) if _value_at(filled, path) not in (default, _ABSENT)
        ]
        return [*dict.fromkeys(str(path[0]) for path in paths)]
    if not isinstance(terms, FunctionTerms):
        return []
    values = {**terms.defaults, **_inputs_in(request.arguments)}
    digests: dict[str, str] = past.terms.get("default_digests", {})
    kept = [name for name in digests if name in values]  # a deploy may have removed a parameter
    return [name for name in kept if default_digest(values[name]) != digests[name]]


def _changed_parameters(request: Request, past: PastCall, hidden: Collection[str]) -> list[str]:
    """Return the parameters that get other values than in the past, as far as the old values are known."""
    terms = request.terms
    if past.arguments is None:
        return []
    old = past.arguments
    new = _inputs_in(request.arguments if request.content is None else request.content)
    if isinstance(terms, ToolTerms):
        old = _with_defaults(terms, _with_former_defaults(terms, old, past))
        new = _with_defaults(terms, new)
    elif isinstance(terms, FunctionTerms):
        old = {**terms.defaults, **old}
        new = {**terms.defaults, **new}
    shown = [name for name in new | old if name not in hidden]
    return [name for name in shown if old.get(name, _ABSENT) != new.get(name, _ABSENT)]


def left_at_default(request: Request) -> list[str]:
    """Return the parameters whose values, or parts of whose values, a call leaves to their defaults."""
    terms = request.terms
    if isinstance(terms, ToolTerms):
        return [str(path[0]) for path, _ in terms.left_out(terms.arguments)]
    if isinstance(terms, FunctionTerms):
        return [name for name in terms.defaults if name not in terms.given]
    return []


# -- steps and subtasks


def _argument_variants(
    arguments: Any,  # noqa: ANN401  # plain data
    defaults: Mapping[str, Plain],
    omissible: Collection[tuple[str, str]],
) -> Iterator[Plain]:
    """Yield the variants of the arguments of a step, or of the request for a subtask.

    `omissible` has the name and the digest of each value that a call may leave out.
    """
    given = _inputs_in(arguments)
    choices: dict[str, list[Plain]] = {}
    for name, value in {**defaults, **given}.items():
        forms = (value, _with_numbers_as(int, value), _with_numbers_as(float, value))
        choices[name] = [*{repr(form): form for form in forms}.values()]
        if (name, default_digest(value)) in omissible:
            # The first variants are to be those that differ least from the new call.
            choices[name].insert(1 if name in given else 0, _ABSENT)
    for values in _fewest_changes_first([*choices.values()]):
        chosen = {name: value for name, value in zip(choices, values, strict=True) if value is not _ABSENT}
        yield chosen if isinstance(arguments, dict) else [arguments[0], chosen, *arguments[2:]]


def _fewest_changes_first(choices: list[list[Plain]]) -> Iterator[tuple[Plain, ...]]:
    """Yield what `product(*choices)` does, ordered by how many values are not the first of their list."""
    changeable = [index for index, values in enumerate(choices) if len(values) > 1]
    for count in range(len(changeable) + 1):
        for changed in combinations(changeable, count):
            allowed = [values[:1] for values in choices]
            for index in changed:
                allowed[index] = choices[index][1:]
            yield from product(*allowed)


def _with_numbers_as(kind: type[int | float], value: Plain) -> Plain:
    """Return `value` with each whole number as a `kind`."""
    if isinstance(value, dict):
        return {key: _with_numbers_as(kind, item) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_numbers_as(kind, item) for item in value]
    if isinstance(value, bool) or not isinstance(value, int | float):
        return value
    return kind(value) if is_whole(value) else value


def _inputs_in(arguments: Plain) -> dict[str, Plain]:
    """Return the arguments of a call by name. In the request for a subtask, they follow its objective."""
    inputs = arguments[1] if isinstance(arguments, list) and len(arguments) > 1 else arguments
    return inputs if isinstance(inputs, dict) else {}


# -- tools


def _gives_tool_the_same(terms: ToolTerms, past: PastCall, hidden: Collection[str]) -> bool:
    if past.arguments is None:
        return False
    hidden_values = {name: value for name, value in terms.arguments.items() if name in hidden}
    old = _with_former_defaults(terms, past.arguments | hidden_values, past)
    old_validated = _validate(terms, old)
    new_validated = _validate(terms, terms.arguments)
    was_valid = old_validated is not None
    is_valid = new_validated is not None
    if was_valid != is_valid:  # the recorded outcome of an invalid call is its error
        return False
    # This comes first, since a default factory may give validated arguments a new id each time.
    if _with_defaults(terms, old) == _with_defaults(terms, terms.arguments):
        return True
    return is_valid and old_validated == new_validated


def _validate(terms: ToolTerms, arguments: dict[str, Any]) -> object | None:
    """Return what the tool would get; None if the arguments are invalid, or the tool validates them itself."""
    try:
        return None if terms.convert is None else terms.convert(deepcopy(arguments))
    except Exception:  # noqa: BLE001  # a validator may raise anything
        return None


def _recorded_defaults(past: PastCall) -> list[tuple[Path, Plain]]:
    return [(tuple(path), default) for path, default in past.terms.get("defaults", ())]


def _with_former_defaults(terms: ToolTerms, arguments: dict[str, Any], past: PastCall) -> dict[str, Any]:
    """Return the `arguments` of the past, and vary out each default that the tool no longer has."""
    present_defaults = dict(terms.left_out(arguments))
    new_values = _with_defaults(terms, terms.arguments)
    former = []
    for path, default in _recorded_defaults(past):
        is_removed = _value_at(new_values, path) is _ABSENT
        if not is_removed and present_defaults.get(path, _ABSENT) != default:
            former.append((path, default))
    return _with_values(arguments, former)


def _with_defaults(terms: ToolTerms, arguments: dict[str, Any]) -> dict[str, Any]:
    return _with_values(arguments, terms.left_out(arguments))


def _with_values(arguments: dict[str, Any], values: Iterable[tuple[Path, Plain]]) -> dict[str, Any]:
    filled = deepcopy(arguments)
    for path, value in values:
        if isinstance(owner := _value_at(filled, path[:-1]), dict):
            owner[path[-1]] = value
    return filled


def _value_at(value: Any, path: Path) -> Any:  # noqa: ANN401  # plain data
    try:
        for key in path:
            value = value[key]
    except LookupError, TypeError:
        return _ABSENT
    return value
