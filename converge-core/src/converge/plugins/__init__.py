"""Plugins: drivers chosen by name, found through entry points and built from options.

Only the driver that is asked for is imported.

An entry point's target is `module:attribute`: a class, a factory, or an object that is used as it is. An object with a
`run` method is a tool, never a factory. Use your own top-level package, not `converge`. `converge_api = 1` states the
plugin API, and is the default.

A driver without `converge_options` takes no options. With a classmethod `from_options(cls, options, **context)`, it
gets the options object instead of its fields. An option may have these types:

- `bool`, `int`, `float` (also an int that converts exactly), `str`, `bytes`, `Path`, `date`, `time` and `datetime`;
- `Literal`, enums (by value), unions, `list`, `tuple`, `set`, `dict` and their abstract forms;
- attrs classes (as tables), `Secret`, `Callable` (from Python only) and `object`. See also `plugin_field`.

Annotations are resolved at run time, so do not import their types under `TYPE_CHECKING`. Any exception during an
import, even `SystemExit`, becomes `PluginBroken`.
"""

from converge.plugins._errors import (
    PluginAmbiguous,
    PluginBroken,
    PluginError,
    PluginIncompatible,
    PluginOptionsError,
    PluginUnknown,
)
from converge.plugins._features import Feature, RecordKind
from converge.plugins._installed import KINDS, PLUGIN_API, Kind, PluginInfo
from converge.plugins._manager import PluginManager, default_manager
from converge.plugins._options import Secret, plugin_field
lazy from converge.plugins._hooks import hookimpl
lazy from converge.plugins._import_check import CheckResult

__all__ = [
    "KINDS",
    "PLUGIN_API",
    "CheckResult",
    "Feature",
    "Kind",
    "PluginAmbiguous",
    "PluginBroken",
    "PluginError",
    "PluginIncompatible",
    "PluginInfo",
    "PluginManager",
    "PluginOptionsError",
    "PluginUnknown",
    "RecordKind",
    "Secret",
    "default_manager",
    "hookimpl",
    "plugin_field",
]
