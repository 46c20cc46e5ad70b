"""What a row of the outbox holds: the arguments of one `TaskSubmitter.submit`, as JSON."""

import json
from collections.abc import Collection, Mapping
from datetime import timedelta
from pathlib import PurePath
from typing import Any, Final, TypedDict

lazy import msgspec

from converge.coordination.errors import TaskConflict
from converge.core.plain import parse_json, to_json
from converge.core.text import did_you_mean
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.inspection import TaskSubmitter

_SUBMITTED_BY: Final = "outbox"


class SubmitOptions(TypedDict, total=False):
    """The options of `submit_in`, whose docstring describes them."""

    key: str | None
    session: str | None
    user: str
    tenant: str
    may: Collection[str] | Mapping[str, Mapping[str, object]]
    priority: int
    delay_sec: float | None
    pool: str | None
    objective: object


_OPTIONS: Final = tuple(SubmitOptions.__annotations__)
_FIELDS: Final = frozenset({"name", "inputs", "task_id", *_OPTIONS})


def encode_request(name: str, inputs: Mapping[str, object], options: SubmitOptions) -> tuple[str, str]:
    """Return the id of a new task, and its request. Raises `TypeError` or `ValueError` if a worker would refuse it."""
    _check_arguments(name, inputs, options)
    fields: dict[str, Any] = {"name": name, **options}
    fields["inputs"] = {parameter: _as_plain(value, f"the input {parameter!r}") for parameter, value in inputs.items()}
    if "objective" in options:
        fields["objective"] = _as_plain(options["objective"], "the objective")

    # A trial on an empty store in memory applies all the rules of a submit, and gives the id.
    task_id = _submit(TaskSubmitter(TaskManager()), fields)
    if options.get("key") is None:  # a key gives the same id by itself
        fields["task_id"] = task_id
    if "may" in options:
        fields["may"] = _may_as_plain(options["may"])
    return task_id, json.dumps(to_json(fields))


def submit_request(submitter: TaskSubmitter, request: str) -> None:
    """Submit the task of a row. Raises `TypeError` or `ValueError` if `request` cannot become a task."""
    fields: Any = parse_json(request)
    if not isinstance(fields, dict):
        raise TypeError("the request is not a JSON object")
    if unknown := fields.keys() - _FIELDS:
        raise ValueError(f"the request has the unknown field {min(unknown)!r:.60}")
    if not isinstance(fields.get("name"), str):
        raise TypeError("the request needs a name, as text")
    if not isinstance(fields.get("inputs"), dict):
        raise TypeError("the request needs inputs, as a JSON object")
    if fields.get("task_id") is None and fields.get("key") is None:
        raise ValueError("the request has neither a task_id nor a key, so a crash could submit it twice")
    try:
        _submit(submitter, fields)
    except TaskConflict as conflict:
        if fields.get("key") is None:
            raise
        text = f"the key {fields['key']!r} belongs to the task {conflict.task_id}, with other inputs, options or user"
        raise ValueError(f"{text}; delete this row, or give it another key") from conflict


def _submit(submitter: TaskSubmitter, fields: dict[str, Any]) -> str:
    if fields.get("key") is not None:
        # As `options(key=…)` in an app: each function has keys of its own, and both ways lead to the same task.
        fields = fields | {"key": fields["name"] + ":" + fields["key"]}
    return submitter.submit(**fields, by=_SUBMITTED_BY)


def _check_arguments(name: object, inputs: object, options: Mapping[str, object]) -> None:
    """Raise for the mistakes that `TaskSubmitter.submit` would accept, or report in other words."""
    if not isinstance(name, str):
        raise TypeError(
            f"submit_in takes the name of a function or agent as text, not a {type(name).__name__}; "
            "give its options as keywords"
        )
    if not isinstance(inputs, Mapping):
        raise TypeError(f"submit_in takes the inputs as a dict by parameter, not as a {type(inputs).__name__}")
    for option in options:
        if option not in _OPTIONS:
            known = ", ".join(_OPTIONS)
            raise TypeError(f"submit_in has no option {option!r}; it takes {known}.{did_you_mean(option, _OPTIONS)}")
    for option in ("key", "session"):
        value = options.get(option)
        if not isinstance(value, str | None):
            raise TypeError(f'{option} must be a str, such as "order 7", not a {type(value).__name__}')
        if value == "":  # as from an empty field of a form, which would join unrelated tasks
            raise ValueError(f"the {option} is empty; for a task without one, leave it out")


def _as_plain(value: object, what: str) -> object:
    """Return `value` in the form that a function's type hints turn back into it, such as text for a `Decimal`."""
    try:
        return msgspec.to_builtins(value, builtin_types=[bytes], str_keys=True, enc_hook=_convert_other_type)
    except TypeError as error:
        raise TypeError(f"{what} cannot be stored: {error}") from None


def _convert_other_type(value: Any) -> object:  # noqa: ANN401  # any value that msgspec does not know
    if isinstance(value, str):  # a subclass, such as Django's SafeString
        return "".join(value)
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, Mapping):
        return dict(value)
    if hasattr(value, "model_dump"):  # pydantic
        msgspec.to_builtins(value.model_dump(), str_keys=True, enc_hook=_refuse_secret)
        return value.model_dump(mode="json", by_alias=True, round_trip=True)
    raise TypeError(f"a {type(value).__name__} has no form in JSON; pass plain data, such as an id")


def _refuse_secret(value: object) -> str:
    """Raise `TypeError` for a `SecretStr`, which pydantic would silently replace with stars."""
    if hasattr(value, "get_secret_value"):
        raise TypeError(f"it has a {type(value).__name__}; let the task read its secrets itself")
    return ""


def _may_as_plain(may: Collection[str] | Mapping[str, Mapping[str, object]]) -> object:
    """Return a valid `may` as plain data with the same meaning."""
    if not isinstance(may, Mapping):
        return sorted(may)
    plain = {}
    for tool, limits in may.items():
        plain[tool] = {path: _limit_as_plain(limit) for path, limit in limits.items()}
    return plain


def _limit_as_plain(limit: object) -> object:
    if isinstance(limit, Mapping) and isinstance(period := limit.get("per"), timedelta):
        limit = {**limit, "per": period.total_seconds()}
    return _as_plain(limit, "may")
