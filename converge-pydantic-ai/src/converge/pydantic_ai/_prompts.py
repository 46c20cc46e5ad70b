"""Refusing a question in Pydantic AI's own form, which a model would get as JSON text. No I/O."""

from converge.app import GiveUp


def refuse_own_prompt(question: object) -> None:
    """Raise `GiveUp` if the plain `question` was made of content objects, such as `ImageUrl`, or of messages."""
    items = question if isinstance(question, list) else [question]
    if any(map(_is_own_object, items)):
        raise GiveUp(
            "the question has Pydantic AI's content objects or messages, which would become JSON text; write "
            "ask(text, image=image_bytes) for an image or a PDF, and options(history=…) for earlier turns. "
            "If it is data, name it: ask(text, data=…)"
        )


def _is_own_object(item: object) -> bool:
    match item:
        case (
            {"kind": "image-url" | "audio-url" | "video-url" | "document-url", "url": _}
            | {"kind": "binary", "data": _, "media_type": _}
            | {"kind": "uploaded-file", "file_id": _}
            | {"kind": "text-content" | "structured-content", "content": _}
            | {"kind": "cache-point"}
            | {"kind": "request" | "response", "parts": [{"part_kind": _}, *_]}
            | {"part_kind": _, "content": _}
        ):
            return True
    return False
