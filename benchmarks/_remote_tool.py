"""The tool of `remote_tools.py`, in a module that a Dask worker can import."""

from converge.core.tools import tool


@tool
def add(a: int, b: int) -> int:
    return a + b
