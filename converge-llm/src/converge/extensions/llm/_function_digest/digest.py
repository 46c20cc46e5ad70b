"""Describes a function of the program, and all of the program that it uses.

In a description, a name of the module gives way to its value, and a local variable to its number. So it does not count
where a function stands, what it or its helpers are called, or whether a text has been moved into a constant.

A library's code is described by its name alone, so that an upgrade changes no digest. A value that is neither a
constant nor the program's own, such as a connection, is not described.

A `lazy` import of the program's own module is loaded for its description. That of a library is not, and is described in
the same way before and after its first use.
"""

import ast
import builtins
import hashlib
import inspect
import json
import logging
import os
import sys
from collections import ChainMap
from contextlib import suppress
from enum import Enum, EnumType
from functools import cached_property, partial
from importlib import import_module
from importlib.util import find_spec
from types import FunctionType, LazyImportType, MemberDescriptorType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final
lazy from collections.abc import Callable, Iterator

from attrs import frozen

from converge.extensions.llm._agent.specialists import AddedAgent
from converge.extensions.llm._function_digest.constants import describe_constant
from converge.extensions.llm._function_digest.source import (
    Key,
    access_path,
    assigned_names,
    global_names,
    source_file_of,
)
lazy from converge.extensions.llm._function_digest.source import Definition, SourceFile

_UNKNOWN: Final = sentinel("_UNKNOWN")
_BUILT_IN: Final = ("<frozen", "<built-in>")
_MAX_VALUES: Final = 500_000  # about a second at the start of a worker
_IGNORED_FIELDS: Final = frozenset({"annotation", "returns", "type_comment", "type_params", "kind", "ctx", "simple"})
_OPTIONS_OF_AGENTS: Final = ("system_prompt", "model", "provider")
_log = logging.getLogger(__name__)


def function_digest(function: Callable[..., object]) -> str | None:
    """Return 16 hex digits that change with the code of `function`, and with the constants that the code reads.

    Returns None if a part of its source is not available, or if it reads more than `_MAX_VALUES` values. It calls none
    of the program's functions.
    """
    try:
        description = _Program(function).describe(function)
    except Exception:  # noqa: BLE001  # a program's objects can be anything, and the worker has to start
        _log.debug("backtests cannot compare %r", function, exc_info=True)
        return None
    return hashlib.sha256(json.dumps(description).encode()).hexdigest()[:16]


@frozen
class _LibraryName:
    """Stands for what a library has under `name`, which a `lazy` import may not have loaded yet."""

    name: str


class _Program:
    """Describes the values that one function reaches."""

    def __init__(self, root: object) -> None:
        while isinstance(root, partial):
            root = root.func
        # The program may be installed like a library, as in a container, and be a checkout in the backtest.
        self._package = _package_of(inspect.unwrap(root))  # type: ignore[arg-type]  # it takes any object
        self._standard_library = os.path.dirname(inspect.__file__) + os.sep  # noqa: PTH120  # as its functions spell it
        self._files: dict[str, SourceFile] = {}
        self._numbers: dict[tuple[int, int], int] = {}  # of what has been described, by its id and that of its owner
        self._described: list[object] = []  # keeps those ids in use
        self._count = 0

    def describe(self, value: object, owner: object = _UNKNOWN) -> object:
        """Return the description of any value. `owner` is the `self` of a method."""
        self._count += 1
        if self._count > _MAX_VALUES:
            raise OverflowError("it reads too much data")
        if isinstance(value, _LibraryName):
            return ["library", value.name]
        if (constant := describe_constant(value, self.describe)) is not None:
            return constant
        if isinstance(value, MethodType):
            return self._describe_method(value)
        key = (id(value), id(owner))
        if key in self._numbers:  # which also ends a recursion
            return ["again", self._numbers[key]]
        if not self._has_parts(value):
            return _name_in_library(value)
        self._numbers[key] = len(self._numbers)
        self._described += [value, owner]
        return self._describe_parts(value, owner)

    def describe_part(self, value: object, steps: list[str | Key]) -> object:
        """Describe `value.a["b"]` for these `steps`. Of the program's settings, only the one that is read counts."""
        while steps:
            step = steps[0]
            if isinstance(step, Key) and type(value) is dict and step.value in value:
                value = value[step.value]
            elif isinstance(step, Key) or not self._shows_attributes(value):
                break
            elif isinstance(value, ModuleType) and self._is_variable_in(value, step):
                return ["variable"]
            elif (attribute := _attribute_of(value, step)) is _UNKNOWN:
                return ["unknown", *map(str, steps)]
            else:
                value = self.load(attribute)
            steps = steps[1:]
        description = self.describe(value)
        for step in steps:  # as for a literal
            if isinstance(step, Key):
                description = ["Subscript", ["value", description], ["slice", self.describe(step.value)]]
            else:
                description = ["Attribute", ["value", description], ["attr", step]]
        return description

    def load(self, value: object) -> object:
        """Return `value`, or what it stands for if it is the placeholder of a `lazy` import."""
        if type(value) is not LazyImportType:
            return value
        target = repr(value).split("'")[1]  # as in <lazy_import 'rules.is_bad'>
        return value.resolve() if self.is_own_import(target) else _LibraryName(target)

    def is_own_import(self, target: str) -> bool:
        """Return whether the dotted name `target` is in a package of the program. It imports nothing."""
        package = target.partition(".")[0]
        if package in sys.stdlib_module_names or (spec := find_spec(package)) is None:
            return False
        return self._is_own_file(package, spec.origin or next(iter(spec.submodule_search_locations or ()), ""))

    def file_of(self, function: FunctionType) -> SourceFile:
        """Return the source file of a function. Raises `NoSource`."""
        name = function.__code__.co_filename
        if name not in self._files:
            self._files[name] = source_file_of(function)
        return self._files[name]

    def _has_parts(self, value: object) -> bool:
        is_wrapper = isinstance(value, partial) or _function_inside(value) is not _UNKNOWN
        is_own = self._is_own(value) or self._shows_attributes(value)
        return is_wrapper or is_own or _is_added_agent(value)

    def _describe_parts(self, value: object, owner: object) -> object:
        if isinstance(value, partial):
            return ["partial", *map(self.describe, (value.func, value.args, value.keywords))]
        if isinstance(value, FunctionType) and self._is_own(value):
            return _Function(self, value, owner).describe()
        if (wrapped := _function_inside(value)) is not _UNKNOWN:
            return self.describe(wrapped, owner)
        if _is_added_agent(value):
            return self._describe_agent(value)
        if isinstance(value, ModuleType):
            return ["module"]
        return ["object", *([name, self.describe(member)] for name, member in self._members_of(value))]

    def _describe_method(self, method: MethodType) -> object:
        function = method.__func__
        if self._is_own(inspect.unwrap(function)):
            return self.describe(function, method.__self__)
        return ["method", self.describe(method.__self__), getattr(function, "__name__", "")]

    def _describe_agent(self, agent: Any) -> object:  # noqa: ANN401  # what `App.add` has returned
        """Describe an agent that a check asks, by its prompt and the name of its model."""
        given = agent._given_arguments(_OPTIONS_OF_AGENTS)
        models_and_prompts = [_model_name_or_self(argument) for argument in given if argument is not None]
        return ["agent", agent.name, *map(self.describe, models_and_prompts)]

    def _members_of(self, value: object) -> Iterator[tuple[str, object]]:
        """Yield the attributes of an object or a class of the program, by name. Libraries add those with a `_`."""
        classes = value.__mro__ if isinstance(value, type) else type(value).__mro__
        names = {name for cls in classes if self._is_own(cls) for name in vars(cls)}
        if not isinstance(value, type):
            names.update(getattr(value, "__dict__", ()))
        for name in sorted(names):
            member = _attribute_of(value, name)
            is_own_method = _is_written_method(name, member) and self._is_own(getattr(member, "__func__", member))
            if is_own_method or not name.startswith("_"):
                yield name, member
        if isinstance(value, type):  # a model's class need not have its defaults as attributes
            fields = vars(value).get("__dataclass_fields__") or vars(value).get("__pydantic_fields__") or {}
            yield from ((name, field.default) for name, field in fields.items())

    def _shows_attributes(self, value: object) -> bool:
        """Return whether `value` is a module, a class or an object of the program."""
        if isinstance(value, ModuleType | type):
            return self._is_own(value)
        is_constant = isinstance(value, dict | list | str | int | Enum)
        return isinstance(value, SimpleNamespace) or (self._is_own(type(value)) and not is_constant)

    def _is_own(self, value: object) -> bool:
        """Return whether a function, a class or a module belongs to the program."""
        if isinstance(value, FunctionType):
            module_name = value.__globals__.get("__name__", "")
            file = value.__code__.co_filename
        elif isinstance(value, ModuleType | type):
            module_name = value.__name__ if isinstance(value, ModuleType) else value.__module__
            file = getattr(sys.modules.get(module_name), "__dict__", {}).get("__file__") or "<built-in>"
        else:
            return False
        return self._is_own_file(module_name.partition(".")[0], file)

    def _is_own_file(self, package: str, file: str) -> bool:
        if package == "converge" or file.startswith(_BUILT_IN):
            return False
        is_installed = "site-packages" in file or "dist-packages" in file
        return package == self._package if is_installed else not file.startswith(self._standard_library)

    def _is_variable_in(self, module: ModuleType, name: str) -> bool:
        functions = (value for value in [*vars(module).values()] if isinstance(value, FunctionType))
        function = next((function for function in functions if function.__globals__ is vars(module)), None)
        return function is not None and name in self.file_of(function).variables


class _Function:
    """Describes the syntax tree of one function. `owner` is the value of its first parameter, if that is known."""

    def __init__(self, program: _Program, function: FunctionType, owner: object) -> None:
        self._program = program
        self._function = function
        self._owner = owner
        self._file = program.file_of(function)
        self._definition: Definition = self._file.definition_of(function.__code__)
        self._local_numbers: dict[str, int] = {}

    def describe(self) -> object:
        function = self._function
        parameters = self._definition.args
        # A check gets its text by position, but the inputs of its task by name.
        names = [parameter.arg for parameter in (*parameters.posonlyargs, *parameters.args, *parameters.kwonlyargs)]
        defaults = self._program.describe([function.__defaults__, function.__kwdefaults__])
        body = self._definition.body
        statements = [ast.Return(body)] if isinstance(body, ast.expr) else body
        return ["function", names, defaults, self._describe_syntax(statements)]

    @cached_property
    def _local_variables(self) -> set[str]:
        """The names that the function assigns, and that may be renamed. Those of parameters may not."""
        parameters = {node.arg for node in ast.walk(self._definition) if isinstance(node, ast.arg)}
        return assigned_names(self._definition) - parameters

    @cached_property
    def _outer_values(self) -> dict[str, object]:
        """The values of the names that the function does not assign: of its module, its closure, and its `self`."""
        function = self._function
        code = function.__code__
        visible = ChainMap(function.__globals__, vars(builtins))
        values = {name: self._global_value(name, visible.get(name, _UNKNOWN)) for name in global_names(code)}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # the cell is still empty
                values[name] = cell.cell_contents
        if self._owner is not _UNKNOWN and code.co_argcount:
            values[code.co_varnames[0]] = self._owner
        return values

    def _global_value(self, name: str, value: object) -> object:
        """Return the `value` of a global. The source tells which are lazy, since their placeholders go at first use."""
        for lazy_import in self._file.lazy_imports:
            if lazy_import.variable != name:
                continue
            if not self._program.is_own_import(lazy_import.module):
                return _LibraryName(lazy_import.name)
            import_module(lazy_import.module)  # the placeholder of `shop.rules` would load only `shop`
        return self._program.load(value)

    def _describe_syntax(self, node: object) -> object:
        if isinstance(node, list):
            return [self._describe_syntax(item) for item in node if not _does_nothing(item)]
        if not isinstance(node, ast.AST):
            return node
        if isinstance(node, ast.Constant):
            return self._program.describe(node.value)
        if (path := access_path(node)) is not None and path[0] in self._outer_values:
            return self._describe_outer(*path)
        if isinstance(node, ast.Name) and node.id in self._local_variables:
            return ["local", self._local_numbers.setdefault(node.id, len(self._local_numbers))]
        return self._describe_fields(_normalize(node))

    def _describe_fields(self, node: ast.AST) -> object:
        """Describe a node by the fields that are set. Later versions of Python add fields, which are then empty."""
        description: list[object] = [type(node).__name__]
        for name, value in ast.iter_fields(node):
            if name not in _IGNORED_FIELDS and value is not None and value != []:
                description.append([name, self._describe_syntax(value)])
        return description

    def _describe_outer(self, name: str, steps: list[str | Key]) -> object:
        parts = [name, *map(str, steps)]
        value = self._outer_values[name]
        shortest = 2 if isinstance(value, ModuleType | _LibraryName) else 1  # `os.remove(…)` does not change `os`
        prefixes = (".".join(parts[:length]) for length in range(shortest, len(parts) + 1))
        is_of_process = name in ("__file__", "__name__")
        if is_of_process or not self._file.variables.isdisjoint(prefixes):
            return ["variable"]
        return self._program.describe_part(value, steps)


def _does_nothing(node: object) -> bool:
    """Return whether `node` is a docstring, a `pass` or a bare type hint."""
    match node:
        case ast.Expr(value=ast.Constant()) | ast.Pass() | ast.AnnAssign(value=None):
            return True
    return False


def _normalize(node: ast.AST) -> ast.AST:
    """Return `node` without what differs between versions of Python, and `x: int = 1` as `x = 1`."""
    match node:
        case ast.AnnAssign(target=target, value=ast.expr() as value):
            return ast.Assign([target], value)
        case ast.JoinedStr(values=pieces):  # the parser adds empty texts, which stored digests lack
            return ast.JoinedStr([piece for piece in pieces if getattr(piece, "value", None) != ""])
    return node


def _attribute_of(owner: object, name: str) -> object:
    """Return `owner.name` without running any code. A method or a property comes as a bound method."""
    if isinstance(owner, EnumType) and name in owner.__members__:  # how the class keeps those depends on the version
        return owner.__members__[name]
    found = inspect.getattr_static(owner, name, _UNKNOWN)
    is_object = not isinstance(owner, ModuleType | type)
    is_of_class = is_object and name not in getattr(owner, "__dict__", ())
    if isinstance(found, staticmethod):
        return found.__func__
    if isinstance(found, classmethod):
        return MethodType(found.__func__, type(owner) if is_object else owner)
    if not is_of_class:
        return found
    is_stored = isinstance(found, MemberDescriptorType) or name in getattr(type(owner), "_fields", ())
    if is_stored:  # in a slot, or in a named tuple
        return getattr(owner, name, _UNKNOWN)
    if isinstance(found, property):
        found = found.fget
    elif isinstance(found, cached_property):
        found = found.func
    is_method = isinstance(found, FunctionType) or _function_inside(found) is not _UNKNOWN
    return MethodType(found, owner) if is_method else found


def _function_inside(value: object) -> object:
    """Return the function behind a library's decorator, such as `@tool` or `@functools.cache`."""
    if isinstance(value, ModuleType | type) or not callable(value):
        return _UNKNOWN
    return inspect.getattr_static(value, "__wrapped__", _UNKNOWN)


def _name_in_library(value: object) -> object:
    """Describe what is not the program's own. The module of a library's function may change with its version."""
    is_named = isinstance(value, ModuleType | type) or inspect.isroutine(value)
    return ["library", getattr(value, "__name__", "") if is_named else ""]


def _package_of(value: object) -> str:
    return str(getattr(value, "__module__", None) or "").partition(".")[0]


def _is_added_agent(value: object) -> bool:
    """Return whether `App.add` has returned `value`. A lazy object, such as Django's settings, is not woken."""
    return _package_of(type(value)) == "converge" and isinstance(value, AddedAgent)


def _is_written_method(name: str, member: object) -> bool:
    """Return whether `member` is a function that stands in a file under this name. `dataclass` generates others."""
    function = member.__func__ if isinstance(member, MethodType) else member
    if not isinstance(function, FunctionType):
        return False
    return function.__name__ == name and not function.__code__.co_filename.startswith("<")


def _model_name_or_self(argument: object) -> object:
    if isinstance(argument, dict):  # the options of a provider, which may have its key
        return argument.get("model")
    return getattr(argument, "model", argument)
