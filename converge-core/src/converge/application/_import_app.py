"""`import_app`, for the authors of commands.

It is not in `_user_imports.py`: the layers above import that file, so naming `App` there would close an import cycle.
"""

from typing import TYPE_CHECKING, cast

from converge.application._user_imports import import_programs
from converge.runtime.errors import ConfigError

if TYPE_CHECKING:  # a higher layer: named, never loaded
    from converge.app import App


def import_app(target: str) -> "App":  # noqa: UP037  # so that a signature can be read
    """Return the one app of a program that is named as for `converge run`. Raises `ConfigError`."""
    _, programs = import_programs(target)
    if len(programs) > 1:
        raise ConfigError(target, f"it has several apps; name one, as in {target}:app")
    return cast("App", programs[0])
