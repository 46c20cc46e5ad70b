"""The contract's agent in another process. As a script, it is a worker that ends when its standard input is closed."""

import asyncio
import importlib.util
import sys
from functools import reduce
from pathlib import Path
from typing import Any

from converge.extensions.llm.testing._scene import INSTRUCTIONS, Scene


def load_scene(
    file: str, module_name: str, class_name: str, url: str, folder: str, store: str, instructions: str = INSTRUCTIONS
) -> Scene:
    """Return a scene of the named subclass of the contract, with its agent added."""
    spec = importlib.util.spec_from_file_location(module_name, file)  # pytest's name for a module may not be importable
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[module_name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    contract: Any = reduce(getattr, class_name.split("."), module)
    scene = Scene(contract(), url, Path(folder), store)
    scene.instructions = instructions
    scene.add()
    return scene


async def _work(*arguments: str) -> None:
    scene = load_scene(*arguments)
    async with scene.app.workers():
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_work(*sys.argv[1:]))
