"""Rows of SQLModel: models that SQLAlchemy ties to a session. Neither library is imported unless a row exists."""

from typing import Any, Final

from converge.core._values.fields import fields_of, is_model, is_record
from converge.core._values.hints import COLLECTIONS

ROW_STATE: Final = "_sa_instance_state"
"""The attribute that ties a row to its session."""


def is_row(kind: type) -> bool:
    """Return whether this is a model with `table=True`."""
    return is_model(kind) and hasattr(kind, "__mapper__")


def new_row(kind: Any) -> object:  # noqa: ANN401  # a class of SQLModel
    """Return an empty row that is in no session, and that `Session.merge` accepts."""
    kind.__mapper__.registry.configure()
    return kind.__mapper__.class_manager.new_instance()


def load_rows(value: object, seen: set[int] | None = None) -> None:
    """Load the columns that a commit has expired, in all rows within `value`. `model_dump` would leave them out.

    Raises `TypeError` for a column that cannot be loaded, and for a loaded list of related rows.
    """
    seen = set() if seen is None else seen
    kind: type = type(value)
    if id(value) in seen:
        return
    if isinstance(value, dict):
        parts = [*value.values()]
    elif isinstance(value, COLLECTIONS):
        parts = [*value]
    elif is_row(kind) and ROW_STATE in vars(value):
        _load_columns(value)
        parts = [*vars(value).values()]  # with the related rows
    elif is_record(kind):
        parts = [getattr(value, name, None) for name in fields_of(kind)]
    else:
        return
    seen.add(id(value))
    for part in parts:
        load_rows(part, seen)


def _load_columns(row: object) -> None:
    kind: type = type(row)
    state = vars(row)[ROW_STATE]
    for relationship in state.mapper.relationships:
        if relationship.uselist and relationship.key in vars(row):
            where = f"{kind.__name__}.{relationship.key}"
            raise TypeError(f"{where} is a list of related rows; pass the id of the {kind.__name__} instead")
    if not state.has_identity:  # it was never saved
        return
    for name in sorted(state.unloaded & fields_of(kind).keys()):
        try:
            getattr(row, name)
        except Exception as error:  # its session is closed, or is asynchronous
            raise TypeError(f"{kind.__name__}.{name} has expired; refresh the row, or pass its id") from error
