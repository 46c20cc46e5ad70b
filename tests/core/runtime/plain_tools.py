"""Tools that run in processes, in a module that they can import without pytest."""

from typing import Any

from converge.core.tools import tool


@tool
def word_count(text: str, longest: int = 40) -> dict[str, int]:
    """Count the words of a text.

    Args:
        text: What to look at.
        longest: Words of more letters are left out.
    """
    words = [word for word in text.split() if len(word) <= longest]
    return {word: words.count(word) for word in words}


@tool(isolation="inline", timeout_sec=5.0)
async def word_count_async(text: str) -> dict[str, int]:
    """Count the words of a text."""
    return word_count(text)


class Plain:
    """A class without state."""

    name = "plain"

    def run(self, params: dict[str, Any]) -> int:
        return len(params["text"])
