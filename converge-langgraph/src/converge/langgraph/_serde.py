"""The serializer of checkpoints. LangGraph's own validates each object again when it reads one."""

from typing import Any, Final

from langgraph.checkpoint.base import BaseCheckpointSaver
lazy from langgraph.checkpoint.serde.base import SerializerProtocol

from converge.adapters import dump_value, is_changed_by_validation, load_value
from converge.app import GiveUp
from converge.core.plain import pack, unpack
lazy from converge.langgraph._values import Graph

_EXACT: Final = "converge"  # the kind of a value that is from `dump_value`
_KNOWN_PACKAGES: Final = ("builtins", "langchain_core", "langgraph")


def serde_of(graph: Graph) -> SerializerProtocol:
    """Return the serializer that the graph's own checkpointer was given, or the default."""
    own = getattr(graph.checkpointer, "serde", BaseCheckpointSaver.serde)
    return DefaultSerializer() if own is BaseCheckpointSaver.serde else own


class DefaultSerializer:
    """LangGraph's serializer, except for values that a second validation would change."""

    def dumps_typed(self, obj: object) -> tuple[str, bytes]:
        """Return the kind and the bytes of `obj`. Raises `TypeError` if it cannot be stored."""
        if is_changed_by_validation(_own_objects(obj)):
            return _EXACT, pack(dump_value(obj))
        return BaseCheckpointSaver.serde.dumps_typed(obj)

    def loads_typed(self, data: tuple[str, bytes]) -> Any:  # noqa: ANN401  # any value of a state
        """The inverse of `dumps_typed`. Raises `GiveUp` if a value no longer fits its class."""
        kind, packed = data
        if kind != _EXACT:
            return BaseCheckpointSaver.serde.loads_typed(data)
        try:
            return load_value(unpack(packed))
        except TypeError as error:
            raise GiveUp(f"a stored value of the graph no longer fits its class: {error}") from None


def _own_objects(value: object) -> list[object]:
    """Return the objects inside the containers of `value`, except those whose class is from `_KNOWN_PACKAGES`.

    That leaves out messages and the like, which every checkpoint has.
    """
    if isinstance(value, dict | list | tuple | set | frozenset):
        items = value.values() if isinstance(value, dict) else value
        return [found for item in items for found in _own_objects(item)]
    return [] if type(value).__module__.partition(".")[0] in _KNOWN_PACKAGES else [value]
