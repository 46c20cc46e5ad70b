"""Runs the agent under test in other processes: as a worker to kill, and in a backtest."""

import asyncio
import inspect
import json
import os
import sys
from typing import Any
lazy from collections.abc import Callable, Sequence
lazy from pathlib import Path

from converge.core.task import Task
from converge.extensions.llm.testing._scene import INSTRUCTIONS, NAME, Scene
lazy from converge.extensions.llm.testing._base import ContractBase
lazy from converge.extensions.llm.testing._model import Model, Script


def shared_scene(contract: ContractBase, model: Model, folder: Path) -> Scene:
    """Return a scene whose store the other processes open too."""
    return Scene(contract, model.url, folder, _store_in(folder))


async def kill_worker(
    contract: ContractBase, model: Model, folder: Path, script: Script, *, when: Callable[[Scene], object]
) -> tuple[Scene, Any, str]:
    """Have another process begin `script`, and kill it as soon as `when(scene)` is true.

    Returns the scene, its agent and the id of the task.
    """
    scene = shared_scene(contract, model, folder)
    agent = scene.add()
    task = Task(objective=script.prompt, required_capabilities=[NAME], constraints={"claim_ttl_sec": 1})
    scene.app.tasks.submit(task)
    arguments = _scene_arguments(contract, model, folder)
    worker = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", f"{__package__}._worker", *arguments),
        stdin=asyncio.subprocess.PIPE,
        env=_child_environment(),
    )
    try:
        await scene.until(lambda: when(scene) or worker.returncode is not None, task.id)
    finally:
        if worker.returncode is None:
            worker.kill()
        await worker.communicate(b"")
    assert when(scene), "the worker process has failed; see the captured stderr"
    return scene, agent, task.id


async def run_backtest(
    contract: ContractBase,
    model: Model,
    folder: Path,
    task_ids: Sequence[str],
    *options: str,
    instructions: str = INSTRUCTIONS,
) -> list[dict[str, Any]]:
    """Return the verdicts of `converge backtest` with `options` on the tasks of a `shared_scene`, in their order."""
    program = folder / "contract_program.py"
    arguments = [*_scene_arguments(contract, model, folder), instructions]
    program.write_text(f"from {__package__}._worker import load_scene\n\napp = load_scene(*{arguments!a}).app\n")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "converge.cli", "backtest", str(program), *task_ids, "--json", *options),
        stdout=asyncio.subprocess.PIPE,
        env=_child_environment(),
    )
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    verdicts = {verdict["id"]: verdict for verdict in map(json.loads, output.splitlines())}
    assert verdicts.keys() == {*task_ids}, "the backtest has failed; see the captured stderr"
    return [verdicts[task_id] for task_id in task_ids]


def _store_in(folder: Path) -> str:
    return f"sqlite:{folder / 'contract.db'}"


def _scene_arguments(contract: ContractBase, model: Model, folder: Path) -> list[str]:
    """Return the arguments with which `load_scene` builds the `shared_scene` again."""
    kind = type(contract)
    return [inspect.getfile(kind), kind.__module__, kind.__qualname__, model.url, str(folder), _store_in(folder)]


def _child_environment() -> dict[str, str]:
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
