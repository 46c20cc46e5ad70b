"""Tools with one mistake each, in a module that a process can import without pytest."""

import asyncio
import time
from typing import Any, ClassVar


class Sound:
    """Repeats what it is given; subclasses make mistakes."""

    name = "repeat"
    description = "Repeats a text."
    parameters: ClassVar[dict[str, Any]] = {
        "type": "object",
        "properties": {"text": {"type": "string"}},
        "required": ["text"],
        "additionalProperties": False,
    }

    def run(self, params: dict[str, Any]) -> Any:
        if not isinstance(params.get("text"), str):
            raise ValueError("text has to be a str")
        return {"text": params["text"]}


class HasNoName(Sound):
    name = ""


class RenamesItself(Sound):
    calls = 0
    isolation = "thread"

    @property
    def name(self) -> str:  # type: ignore[override]  # the mistake
        return f"repeat-{RenamesItself.calls}"

    def run(self, params: dict[str, Any]) -> Any:
        RenamesItself.calls += 1
        return super().run(params)


class SaysNonsenseOfItself(Sound):
    isolation = "procces"


class HasNoTime(Sound):
    timeout_sec = 0.0


class HasNoSchema(Sound):
    parameters: ClassVar[dict[str, Any]] = {"text": "a str"}


class AsksForMore(Sound):
    parameters = Sound.parameters | {"required": ["text", "size"]}


class HasState(Sound):
    def __init__(self) -> None:
        self.state = 1


class Shortens(Sound):
    def run(self, params: dict[str, Any]) -> Any:
        return {"text": super().run(params)["text"][:1]}


class ReturnsAnObject(Sound):
    def run(self, params: dict[str, Any]) -> Any:
        return iter(super().run(params)["text"])


class TakesAnything(Sound):
    def run(self, params: dict[str, Any]) -> Any:
        return params


class BreaksWithAFailure(Sound):
    broken = False

    def run(self, params: dict[str, Any]) -> Any:
        if BreaksWithAFailure.broken:
            return None
        BreaksWithAFailure.broken = "text" not in params
        return super().run(params)


class Mixes(Sound):
    isolation = "thread"
    now = ""

    def run(self, params: dict[str, Any]) -> Any:
        Mixes.now = super().run(params)["text"]
        time.sleep(0.05)
        return {"text": Mixes.now}


class UsesUpItsParams(Sound):
    def run(self, params: dict[str, Any]) -> Any:
        return {"text": params.pop("text")}


class BreaksWhenItIsCancelled(Sound):
    broken = False

    async def run(self, params: dict[str, Any]) -> Any:
        if BreaksWhenItIsCancelled.broken:
            return None
        BreaksWhenItIsCancelled.broken = True
        await asyncio.sleep(0.01)
        BreaksWhenItIsCancelled.broken = False
        return super().run(params)


class AsksByARule(Sound):
    @staticmethod
    def approval(text: str) -> bool:
        return True


class ReturnsAnObjectInAThread(Sound):
    isolation = "thread"

    def run(self, params: dict[str, Any]) -> Any:
        return object()


class PromisesToTakeNumbers(Sound):
    parameters: ClassVar[dict[str, Any]] = {"type": "object", "properties": {"text": {"type": "integer"}}}
