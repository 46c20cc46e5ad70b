"""A worker process for the contract to kill. It ends by itself when its standard input is closed."""

from __future__ import annotations

import asyncio
import importlib.util
import sys
from functools import reduce
from pathlib import Path
from typing import Any

from converge.extensions.llm.testing._scene import Scene


async def _work(file: str, module_name: str, class_name: str, url: str, folder: str, store: str) -> None:
    spec = importlib.util.spec_from_file_location(module_name, file)  # pytest's name for a module may not be importable
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[module_name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    contract: Any = reduce(getattr, class_name.split("."), module)
    scene = Scene(contract(), url, Path(folder), store)
    scene.add()
    async with scene.app.workers():
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_work(*sys.argv[1:]))
