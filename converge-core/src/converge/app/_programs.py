"""A program as a configuration: `converge run hello.py`."""

from __future__ import annotations

import importlib
import json
import sys
from typing import TYPE_CHECKING

from converge.app._agents import AgentFunction, AppAgent
from converge.app._app import App
from converge.core._user_code import describe_import
from converge.runtime._main_guard import importing_program
from converge.runtime.errors import ConfigError, MissingMainGuard

if TYPE_CHECKING:
    from pathlib import Path
    from types import ModuleType

__all__ = ["agents_of"]


def agents_of(file: Path) -> str:
    """Return the agents of the apps in a program, as a setting for `load_config`. Imports the program.

    Raises `ConfigError` for a program that cannot be imported or has none.
    """
    module = _imported(file)
    names = {id(value): name for name, value in vars(module).items()}
    entries: list[str] = []
    for app in {id(value): value for value in vars(module).values() if isinstance(value, App)}.values():
        for name, made in app.agents.items():
            if id(made) in names:
                where = f"{module.__name__}:{names[id(made)]}"
            elif isinstance(made, AppAgent):
                raise ConfigError(file.name, f"other processes cannot find {name!r}; write {name} = app.add(…)")
            else:  # its module is another one
                where = f"{made.__module__}:{made.__qualname__}"
            count = ", count = 1" if isinstance(made, AgentFunction) else ""
            entries.append(f'{{ name = {json.dumps(name)}, function = "{where}"{count} }}')
    if not entries:
        raise ConfigError(
            file.name, "it has no App with functions; write `app = App()`, and @app.task above a function"
        )
    return f"agents=[{', '.join(entries)}]"


def _imported(file: Path) -> ModuleType:
    if not file.exists():
        raise FileNotFoundError(f"there is no file {file}")
    if not file.stem.isidentifier():
        raise ConfigError(file.name, "other processes import it by its name; use letters, digits and underscores only")
    folder = str(file.absolute().parent)
    if folder not in sys.path:
        sys.path.insert(0, folder)
    try:
        with importing_program():
            module = importlib.import_module(file.stem)
    except MissingMainGuard as error:
        text = (
            'put the lines that start it, such as app.run(...), under `if __name__ == "__main__":`; '
            "each process of the run imports it, and would start it again"
        )
        raise ConfigError(file.name, text) from error
    except Exception as error:
        raise ConfigError(file.name, f"importing it failed: {describe_import(error)}") from error
    if module.__file__ is None or not file.samefile(module.__file__):
        raise ConfigError(file.name, f"there is another module of this name, {module.__file__}; rename the file")
    return module
