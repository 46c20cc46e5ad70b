"""Functions whose arguments and results are stored as plain data, and the base of `App`'s wrappers."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterable
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from converge.app._endings import GiveUp
from converge.application._registry import Registered
from converge.core._shapes import shape_of
from converge.core._typed_values import ValueType, check_parameters, hints_of
from converge.core.plain import copied

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from converge.core.plain import Plain

__all__ = ["AppFunction", "TypedFunction"]

P = ParamSpec("P")
C_co = TypeVar("C_co", covariant=True)


class TypedFunction:
    """Turns the arguments and the results of `function` into plain data and back, by its type hints.

    A value without a hint has to be plain data already. `TypeError` for a function with a hint that cannot be stored.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        if not inspect.isroutine(function):
            raise TypeError(f"expected a function, not {function!r:.80}")
        check_parameters(function, hinted=False)
        self.function, self.name = function, function.__qualname__
        self.is_async = inspect.iscoroutinefunction(inspect.unwrap(function))  # a plain wrapper returns its coroutine
        self._signature, hints = inspect.signature(function), hints_of(function)
        self._parameters = {
            name: self._type(hints.get(name, Any), f"the parameter {name!r}") for name in self._signature.parameters
        }
        parameters = self._signature.parameters.values()
        self._positional = [each.name for each in parameters if each.kind is not each.KEYWORD_ONLY]
        self._required = {each.name for each in parameters if each.default is each.empty}
        self._result = self._type(hints.get("return", Any), "the result")

    def _type(self, hint: Any, what: str) -> ValueType:  # noqa: ANN401  # a hint is not a class
        try:
            return ValueType(hint)
        except TypeError as error:
            raise TypeError(f"{self.name}: the type of {what} cannot be stored: {error}") from None

    def to_inputs(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> dict[str, Plain]:
        """Convert arguments to plain data, by name. Raises `TypeError` naming an invalid argument."""
        arguments = dict(zip(self._positional, args, strict=False))
        if kwargs:
            arguments |= {name: kwargs[name] for name in self._parameters if name in kwargs}
        if len(arguments) != len(args) + len(kwargs) or not arguments.keys() >= self._required:
            self._check_binding(args, kwargs, TypeError)
        inputs: dict[str, Plain] = {}
        for name, value in arguments.items():
            try:
                inputs[name] = copied(self._parameters[name].to_plain(value))  # it may be written later
            except TypeError as error:
                raise TypeError(f"{self.name}(): the argument {name!r} cannot be stored: {error}") from None
        return inputs

    def to_many_inputs(self, columns: tuple[Any, ...], shared: Mapping[str, object]) -> Iterator[dict[str, Plain]]:
        """Like `to_inputs` for each row of `columns`. Raises `ValueError` if their lengths differ."""
        where, missing = f"{self.name}.submit_many()", object()
        usage = "give an iterable for each parameter, as with map(), and what all tasks share by keyword"
        if not columns or any(isinstance(each, str | bytes) or not isinstance(each, Iterable) for each in columns):
            raise TypeError(f"{where} got ({', '.join(type(each).__name__ for each in columns)}); {usage}")
        try:
            self._signature.bind(*columns, **shared)
        except TypeError as error:
            raise TypeError(f"{where}: {error}; {usage}") from None
        for index, args in enumerate(zip_longest(*columns, fillvalue=missing)):
            for name, value in zip(self._positional, args, strict=False):
                if value is missing:
                    raise ValueError(f"{where}: the iterable for {name!r} has no item {index}, but another one has")
            try:
                yield self.to_inputs(args, shared)
            except TypeError as error:
                raise TypeError(f"item {index}: {error}; no task was submitted") from None

    def describe(self) -> Plain:
        """Return the shape of each parameter and whether it is required, for those who cannot import the function."""
        return {name: [shape_of(kind.info), name in self._required] for name, kind in self._parameters.items()}

    def call(self, inputs: Mapping[str, Plain]) -> Any:  # noqa: ANN401  # what the function returns
        """Call the function with `inputs`. For a coroutine function, this returns a coroutine.

        Invalid inputs raise `GiveUp`, because a retry would not help.
        """
        arguments: dict[str, Any] = {}
        for name, data in inputs.items():
            if name not in self._parameters:
                takes = ", ".join(self._parameters) or "none"
                raise GiveUp(f"{self.name}() has no parameter {name!r}; its parameters are {takes}")
            try:
                arguments[name] = self._parameters[name].from_plain(data)
            except TypeError as error:
                raise GiveUp(f"{self.name}(): the argument {name!r} does not fit: {error}") from None
        if not arguments.keys() >= self._required:
            self._check_binding((), arguments, GiveUp)
        return self.function(**arguments)

    def _check_binding(self, args: tuple[object, ...], kwargs: Mapping[str, object], kind: type[Exception]) -> None:
        """Raise Python's own explanation. Binding is too slow for the calls that are valid."""
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise kind(f"{self.name}(): {error}") from None

    def to_result(self, value: object) -> Plain:
        """Convert a return value to plain data. Raises `GiveUp` if it cannot be stored."""
        try:
            return self._result.to_plain(value)
        except TypeError as error:
            raise GiveUp(f"the result of {self.name}() cannot be stored: {error}") from None

    def from_result(self, data: Plain) -> Any:  # noqa: ANN401  # what the function returned
        """Restore a value from `to_result`. Raises `TypeError` if it does not match the local return type."""
        return self._result.from_plain(data)


class AppFunction(Registered, Generic[P, C_co]):
    """A function with a decorator of `App`. It can be called as before."""

    __qualname__: str

    def __init__(self, function: Callable[P, C_co]) -> None:
        functools.update_wrapper(self, function)
        self.typed, self.name = TypedFunction(function), function.__name__
        self._function = function

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> C_co:
        """Call the function directly."""
        return self._function(*args, **kwargs)

    def __reduce__(self) -> str:
        return self.__qualname__  # pickled by its name, as functions are

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.__module__}.{self.__qualname__}>"
