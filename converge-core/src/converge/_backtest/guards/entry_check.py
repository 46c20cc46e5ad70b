"""Puts a check in front of a function, under every name that the program has for it.

The function object stays, and gets the code of a *stand-in*. That has the same parameters, file and line, so
signatures, schemas and digests do not change. A profiler would see each call too, but would slow down all others.
"""

import inspect
from functools import partial
from types import CodeType, FunctionType
from typing import Any, Final
lazy from collections.abc import Callable

_ENTER: Final = (
    "enter_guarded_function"  # the stand-in's only variable, and the constant that holds the place of its value
)


def check_entry(function: FunctionType, enter: Callable[..., object]) -> None:
    """Have each call of `function` go to `enter`, which gets a copy of the function and then the arguments.

    A generator function is left as it is: Python expects the new code to be of the same kind.
    """
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        return
    code = function.__code__
    copy = FunctionType(code, function.__globals__, function.__name__, None, function.__closure__)
    stand_in = _compile_stand_in(code)
    constants = [partial(enter, copy) if constant == _ENTER else constant for constant in stand_in.co_consts]
    function.__code__ = stand_in.replace(
        co_consts=(*constants, code),  # a digest looks in the nested code for the globals that a function reads
        co_name=code.co_name,
        co_qualname=code.co_qualname,
        co_filename=code.co_filename,
        co_firstlineno=code.co_firstlineno,
    )


def is_stand_in(code: CodeType) -> bool:
    """Return whether `check_entry` has made this code."""
    return _ENTER in code.co_varnames


def _compile_stand_in(code: CodeType) -> CodeType:
    parameters, arguments = _parameters_and_arguments(code)
    is_async = code.co_flags & inspect.CO_COROUTINE
    head = f"{'async ' if is_async else ''}def stand_in({', '.join(parameters)}):"
    # The code of a function has to have as many free variables as its closure has cells.
    free_variables = "".join(f"nonlocal {name}; " for name in code.co_freevars)
    call = f"{'await ' if is_async else ''}{_ENTER}({', '.join(arguments)})"
    source = (
        f"def outer({', '.join(code.co_freevars)}):\n    {head} {free_variables}{_ENTER} = {_ENTER!r}; return {call}\n"
    )
    return _nested_code(_nested_code(compile(source, "<stand-in>", "exec", dont_inherit=True)))


def _nested_code(code: CodeType) -> CodeType:
    constants: tuple[Any, ...] = code.co_consts
    return next(constant for constant in constants if isinstance(constant, CodeType))


def _parameters_and_arguments(code: CodeType) -> tuple[list[str], list[str]]:
    """Return the parameters of `code` as a `def` has them, and the arguments that pass them all on."""
    names = inspect.getargs(code)
    positional = names.args[: code.co_argcount]
    keywords = names.args[code.co_argcount :]
    parameters = [*positional]
    arguments = [*positional]
    if code.co_posonlyargcount:
        parameters.insert(code.co_posonlyargcount, "/")
    if names.varargs is not None:
        parameters.append(f"*{names.varargs}")
        arguments.append(f"*{names.varargs}")
    elif keywords:
        parameters.append("*")
    parameters += keywords
    arguments += [f"{name}={name}" for name in keywords]
    if names.varkw is not None:
        parameters.append(f"**{names.varkw}")
        arguments.append(f"**{names.varkw}")
    return parameters, arguments
