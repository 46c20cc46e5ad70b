"""A user's values in the records of an adapter. They are stored as the arguments of tasks are."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any
lazy from collections.abc import Callable, Iterator

from attrs import evolve

from converge.app._callables import Callee
from converge.core._types.exact_form import POSITIONAL, ExactForm, exact_part, plain_inputs
from converge.core._types.typed_values import ValueType, as_plain
from converge.core._values.fields import is_record
from converge.core.plain import copied, repack
lazy from converge.core.plain import Plain
lazy from converge.core.task import Task


def dump_value(value: object, hint: object = Any) -> Plain:
    """Return `value` as plain data, from which `load_value` with the same `hint` restores it with all its types.

    The data may have bytes, and has to be stored whole. Raises `TypeError` if `value` cannot be stored, or is not of
    the type `hint`. Unlike an argument, it is never converted: a replay must get what the first run has had.
    """
    value_type = ValueType(hint, any_class=True, validators="others")
    data = value_type.to_plain(value)
    restored = value_type.restore(copied(data))
    exact = ExactForm()
    # Only the bytes tell 3 from 3.0.
    sent_bytes, restored_bytes = (repack(exact.node(form, [])) for form in (value, restored))
    if sent_bytes != restored_bytes or not exact.is_same(value, restored):
        raise TypeError(f"a {type(value).__name__} would be restored as another value")
    return data


def load_value(data: Plain, hint: object = Any) -> Any:  # noqa: ANN401  # what the hint says
    """Return the value that `dump_value` was given. Raises `TypeError` if it no longer fits `hint` or its class."""
    return ValueType(hint, any_class=True, validators="others").restore(copied(data))


def is_changed_by_validation(value: object) -> bool:
    """Return whether validating the objects in `value` again would change one, as from euros to cents, or refuse it.

    Store such a value with `dump_value`, and not with a framework's serializer.
    """
    value_types: dict[type, ValueType] = {}
    for record in _outermost_records(value):
        kind = type(record)
        try:
            value_type = value_types.get(kind) or value_types.setdefault(kind, ValueType(kind, validators="others"))
            if not value_type.may_read_differently:
                continue
            data = as_plain(record)
        except TypeError, NameError:  # `dump_value` could not store it either
            continue
        try:
            if as_plain(value_type.from_plain(copied(data))) != data:
                return True
        except Exception:  # noqa: BLE001  # a validator may reject its own output, in any way
            return True
    return False


def _outermost_records(value: object) -> Iterator[object]:
    kind: type = type(value)
    if is_record(kind):
        yield value
    elif isinstance(value, dict | list | tuple | set | frozenset):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _outermost_records(item)


def dump_result(task: Task, output: object, result: Plain) -> Plain:
    """Return what a worker returns for `task`, given the `output` of its agent, and the plain `result` made of that.

    The caller's `returning` validates a plain result, and would so change one that has been validated before.
    Raises `TypeError` if such an output cannot be stored.

    In a plain result, a numpy array is a list, and a numpy scalar a number.
    """
    is_validated_twice = task.outputs is not None and is_changed_by_validation(output)
    return dump_value(output) if is_validated_twice else result


class TaskInputs:
    """Reads the objective and the inputs of `task` for places that have type hints.

    An agent with the trait `takes_objects` gets what Python code has sent. Plain data, such as JSON from a command,
    is converted if the hint takes all of it, and otherwise stays as it is. The methods raise `TypeError` for an object
    that does not fit its hint, or its changed class.
    """

    def __init__(self, task: Task) -> None:
        self._inputs = task.inputs
        self._converted = task.constraints.get("converted_inputs", ())
        # An objective has to be plain data, so an input that nobody is shown has its exact form.
        exact_objective = task.inputs.get(POSITIONAL)
        self._objective = task.objective if exact_part(exact_objective) is None else exact_objective
        self.plain_task = evolve(task, inputs=plain_inputs(task.inputs))
        """The task as people, models and the program's own functions read it."""

    def input(self, name: str, hint: object = Any) -> Any:  # noqa: ANN401  # what the hint says
        """Return the input `name`."""
        return _load_input(self._inputs[name], hint)

    def argument(self, function: Callable[..., object], name: str) -> Any:  # noqa: ANN401  # as above
        """Return the input `name` for the parameter of that name. The hints of other parameters do not matter.

        Raises `NameError` if the hint uses an undefined name, and the input needs it to get its type back.
        """
        try:
            hint = Callee(function).hint(name)
        except TypeError:  # it is a class, say
            hint = Any
        except NameError as error:
            if name in self._converted:
                text = f"the input {name!r} would lose its type, since its hint cannot be resolved ({error})"
                raise NameError(f"{text}; import that name outside `if TYPE_CHECKING`, as with `lazy from`") from None
            hint = Any
        return self.input(name, hint)

    def objective(self, hint: object = Any) -> Any:  # noqa: ANN401  # as above
        """Return the objective."""
        return _load_input(self._objective, hint)

    def objective_field(self, name: str, hint: object = Any) -> Any:  # noqa: ANN401  # as above
        """Return one field of an objective whose plain form is a dict."""
        sent = self.objective()
        plain: Any = self.plain_task.objective
        # The plain form may have an alias for the name of a field.
        value = sent.get(name, plain[name]) if isinstance(sent, Mapping) else getattr(sent, name, plain[name])
        return _load_input(dump_value(value), hint)


def _load_input(data: Plain, hint: object) -> object:
    try:
        value_type = ValueType(hint, any_class=True, validators="others")
    except TypeError, NameError:  # the hint is a protocol, say
        value_type = ValueType(Any, any_class=True)
    if exact_part(data) is not None:
        return value_type.restore(copied(data))

    # Frameworks do not check their hints, so programs work whose hints are only roughly right.
    with suppress(TypeError):
        value = value_type.from_plain(copied(data))
        if _has_all_keys(as_plain(value), data):
            return value
    return copied(data)


def _has_all_keys(converted: Plain, given: Plain) -> bool:
    """Return whether a conversion has dropped no key of a dict in `given`."""
    if isinstance(given, dict) and isinstance(converted, dict):
        if given.keys() - converted.keys():
            return False
        return all(_has_all_keys(converted[key], item) for key, item in given.items())
    if isinstance(given, list) and isinstance(converted, list):
        return all(map(_has_all_keys, converted, given, strict=False))
    return True
