"""Refusing a run whose function has the name of another program's function, as each would take the other's tasks.

Each run lists its definitions in its heartbeat, and then reads those of the others. So of two runs that start at once,
at least one sees the other.
"""

import os
import platform
import sys
from pathlib import Path
lazy from collections.abc import Iterable

from converge.application._program_config import ProgramAgent
from converge.application._project import module_of
from converge.network.nodes import _Definition
from converge.runtime.errors import ConfigError
lazy from converge.application._builder import RuntimeBuilder
lazy from converge.application._keys import Member
lazy from converge.application._registry import Registered
lazy from converge.network.nodes import NodeRecord


async def claim_names(builder: RuntimeBuilder, members: Iterable[Member]) -> None:
    """Publish where `members` are defined. Raises `ConfigError` if a live run has another function of such a name."""
    node = builder._node
    directory = builder._discovery.nodes
    sources = [member.config.source for member in members if isinstance(member.config, ProgramAgent)]
    own = {source._task_function().name: _definition_of(source) for source in sources if source._offers_name}
    if not own or directory is None or not getattr(builder.tasks.store, "shared", False):
        return

    before = node._definitions
    node._definitions = before | own
    try:
        await node._announce_now(builder._discovery)
        for record in await node.run(directory.nodes):
            if record.id != node.id:
                _check_against(record, own)
    except BaseException:
        node._definitions = before
        raise


def _definition_of(source: Registered) -> _Definition:
    program = source._program._module
    module = source.__module__
    # A script has the same name however it is started.
    if module in ("__main__", "__mp_main__"):
        file = getattr(sys.modules.get(module), "__file__", None)
        module = program if file is None else module_of(Path(file))[1]
    return _Definition(source._task_function().name, program, module, source._has_written_name)


def _check_against(record: NodeRecord, own: dict[str, _Definition]) -> None:
    """Raise `ConfigError` if the process of `record` offers one of the names in `own` for another function."""
    for other in record._definitions:
        ours = own.get(other.name)
        if ours is not None and _is_clash(ours, other) and not _has_died_here(record):
            raise ConfigError(
                f"{ours.program}, {ours.name}",
                f"the program {other.program} (process {record.process_id} on {record.host}) has another function of "
                "this name, and each would take the other's tasks; rename one, or stop that program first. If they "
                "are the same task function, write name=… on both",
            )


def _is_clash(one: _Definition, other: _Definition) -> bool:
    """Return whether they are different functions. One that has only moved keeps its program or its module."""
    is_agreed = one.has_written_name and other.has_written_name
    return not is_agreed and one.program != other.program and one.module != other.module


def _has_died_here(record: NodeRecord) -> bool:
    """Return whether it was a process of this machine, and is gone. The heartbeat of a killed one lasts a minute."""
    if os.name != "posix" or record.host != platform.node():
        return False
    try:
        os.kill(record.process_id, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False
