"""Refusing a question in LangChain's own form, which a model would get as JSON text. No I/O."""

from typing import Final

from converge.app import GiveUp

_ROLES: Final = ("user", "human", "assistant", "ai", "system", "developer")
_MESSAGE_KEYS: Final = frozenset({"role", "type", "content", "name", "id", "tool_calls", "tool_call_id"})
_MEDIA: Final = ("image", "audio", "video", "file")
_SOURCE_KEYS: Final = frozenset({"base64", "file_id", "source", "source_type", "file"})
_LINK_KEYS: Final = frozenset({"type", "url", "mime_type", "id", "extras"})
_ADVICE: Final = (
    'write ask({"messages": [message]}) to give the graph messages, ask(text, image=image_bytes) for an image or a '
    "PDF, and options(history=…) for earlier turns. If it is data, name it: ask(text, data=…)"
)


def refuse_own_prompt(question: object, fields: list[str]) -> None:
    """Raise `GiveUp` if the plain `question` has messages or content blocks. `fields` are the graph's inputs."""
    if isinstance(question, dict) and _has_messages(question.get("messages")):
        unknown = next(name for name in question if name not in fields)
        raise GiveUp(
            f"the graph has no input {unknown!r}; its state has {', '.join(fields)}. "
            f'Remove that key, or give it as a keyword: ask({{"messages": …}}, {unknown}=…)'
        )
    has_blocks = isinstance(question, list) and any(map(_is_block, question))
    if has_blocks or _has_messages(question):
        raise GiveUp(f"the question has LangChain's messages or blocks, which would become JSON text; {_ADVICE}")


def _has_messages(value: object) -> bool:
    items = value if isinstance(value, list) else [value]
    # One row of a table may begin with "user" by chance.
    are_pairs = bool(items) and all(map(_is_pair, items))
    return are_pairs or any(map(_is_message, items))


def _is_pair(item: object) -> bool:
    match item:
        case [role, str() | list()]:
            return role in _ROLES
    return False


def _is_message(item: object) -> bool:
    match item:
        case {"type": _, "content": _, "additional_kwargs": _}:  # it was a `BaseMessage`
            return True
        case {"role": role, "content": _, **others} | {"type": role, "content": _, **others}:
            return role in _ROLES and others.keys() <= _MESSAGE_KEYS
    return False


def _is_block(item: object) -> bool:
    match item:
        case {"type": "image_url", "image_url": _} | {"type": "input_audio", "input_audio": _}:
            return True
        case {"type": "text", "text": str(), **others}:
            return others.keys() <= {"id", "cache_control"}
        case {"type": kind, **others} if kind in _MEDIA:
            is_link = "url" in others and others.keys() <= _LINK_KEYS
            return is_link or not _SOURCE_KEYS.isdisjoint(others)
    return False
