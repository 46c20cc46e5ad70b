"""Writes the call of a function or class as its source spells it."""

import ast
import re
from dataclasses import dataclass

from docs.generate.source import Definition, base_names, decorators_of, find, lineage, members_of

WIDTH = 88
_RECORD_DECORATORS = {"dataclass", "define", "frozen"}
_EMPTY_VALUES = {"dict": "{}", "list": "[]", "tuple": "()"}
_PARTS_OF_LITERALS = (ast.Constant, ast.Tuple, ast.BinOp, ast.UnaryOp, ast.operator, ast.unaryop, ast.Load)


@dataclass(frozen=True)
class Parameter:
    """A parameter. The name of a variadic one has its stars. A hint or default that it lacks is ""."""

    name: str
    hint: str = ""
    default: str = ""
    is_keyword_only: bool = False

    def __str__(self) -> str:
        text = f"{self.name}: {self.hint}" if self.hint else self.name
        return f"{text} = {self.default}" if self.default else text


def code_of(node: ast.AST | None) -> str:
    """Return `node` as one line of code, with double quotes."""
    if node is None:
        return ""
    return re.sub(r"""("[^"]*")|'([^'"]*)'""", lambda string: string[1] or f'"{string[2]}"', ast.unparse(node))


def hint_of(node: ast.expr | None) -> str:
    """Return a type hint without the wrappers that tell a caller nothing."""
    match node:
        case ast.Subscript(ast.Name("Annotated"), ast.Tuple([hint, *_])):
            return hint_of(hint)
        case ast.Subscript(ast.Name("ClassVar" | "Final"), hint):
            return hint_of(hint)
        case ast.Name("Final"):
            return ""
    return code_of(node)


def literal_of(module: str, node: ast.expr | None) -> str:
    """Return the literal that `node` is or names. A computed value may depend on the machine, so it gives ""."""
    if isinstance(node, ast.Name) and (constant := find(module, node.id)):
        return literal_of(constant.module, getattr(constant.node, "value", None))
    if node and all(isinstance(part, _PARTS_OF_LITERALS) for part in ast.walk(node)):
        return code_of(node)
    return ""


def _default(module: str, node: ast.expr | None) -> str:
    return literal_of(module, node) or code_of(node)


def _keywords_of(call: ast.expr | None) -> dict[str, ast.expr]:
    return {keyword.arg: keyword.value for keyword in getattr(call, "keywords", ())}


def _unpacked_parameters(options: Definition) -> list[Parameter]:
    """Return the keys of a TypedDict. An annotation such as `Default(0)` gives the default of a key."""
    parameters = []
    for cls in reversed(lineage(options)):
        for name, key in members_of(cls).items():
            default = "..."
            for part in ast.walk(key.node.annotation):
                match part:
                    case ast.Call(ast.Name("Default"), [value]):
                        default = _default(cls.module, value)
            parameters.append(Parameter(name, hint_of(key.node.annotation), default, is_keyword_only=True))
    return parameters


def _function_parameters(function: Definition) -> list[Parameter]:
    arguments = function.node.args

    def parameter(argument: ast.arg, default: ast.expr | None, *, is_keyword_only: bool = False) -> Parameter:
        hint = hint_of(argument.annotation)
        return Parameter(argument.arg, hint, _default(function.module, default), is_keyword_only)

    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    parameters = list(map(parameter, positional, defaults, strict=True))
    if arguments.posonlyargs:
        parameters.insert(len(arguments.posonlyargs), Parameter("/"))
    if arguments.vararg:
        parameters.append(Parameter(f"*{arguments.vararg.arg}", hint_of(arguments.vararg.annotation)))
    for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        parameters.append(parameter(argument, default, is_keyword_only=True))
    match arguments.kwarg:
        case ast.arg(annotation=ast.Subscript(ast.Name("Unpack"), ast.Name(options))):
            parameters += _unpacked_parameters(find(function.module, options))
        case ast.arg(name, annotation):
            parameters.append(Parameter(f"**{name}", hint_of(annotation)))
    return parameters


def _without_self(parameters: list[Parameter]) -> list[Parameter]:
    rest = parameters[1:]
    return rest[1:] if rest[:1] == [Parameter("/")] else rest


def _record_options(cls: Definition) -> dict[str, str] | None:
    """Return the keywords of the decorator that makes a class from its fields, or None if it is no such class."""
    for name, decorator in zip(decorators_of(cls.node), cls.node.decorator_list, strict=True):
        if name.removeprefix("attrs.") in _RECORD_DECORATORS:
            return {keyword: code_of(value) for keyword, value in _keywords_of(decorator).items()}
    return {} if "NamedTuple" in base_names(cls) else None


def _field_parameter(field: Definition, *, is_keyword_only: bool) -> Parameter | None:
    """Return the parameter that a field of a record adds to the constructor, if any."""
    if not isinstance(field.node, ast.AnnAssign) or code_of(field.node.annotation).startswith("ClassVar"):
        return None
    hint = hint_of(field.node.annotation)
    if not re.match(r"(\w+\.)?field\(", code_of(field.node.value)):
        return Parameter(field.name.lstrip("_"), hint, _default(field.module, field.node.value), is_keyword_only)

    keywords = _keywords_of(field.node.value)
    if code_of(keywords.get("init")) == "False":
        return None
    name = keywords["alias"].value if "alias" in keywords else field.name.lstrip("_")
    match keywords.get("factory") or keywords.get("default_factory") or keywords.get("default"):
        case ast.Call(ast.Name("Factory") | ast.Attribute(attr="Factory")):
            default = "..."
        case value if "default" in keywords or value is None:
            default = _default(field.module, value)
        case ast.Lambda(body=value):
            default = _default(field.module, value)
        case factory:
            default = _EMPTY_VALUES.get(code_of(factory), f"{code_of(factory)}()")
    if "kw_only" in keywords:
        is_keyword_only = keywords["kw_only"].value
    return Parameter(name, hint, default, is_keyword_only)


def _record_parameters(record: Definition) -> list[Parameter]:
    fields = {}
    for cls in reversed(lineage(record)):
        options = _record_options(cls)
        if options is None:
            continue
        for name, field in members_of(cls).items():
            if parameter := _field_parameter(field, is_keyword_only=options.get("kw_only") == "True"):
                # A field that a subclass defines again moves to the end.
                fields.pop(name, None)
                fields[name] = parameter
    return sorted(fields.values(), key=lambda parameter: parameter.is_keyword_only)


def constructor_parameters(cls: Definition) -> list[Parameter] | None:
    """Return the parameters of a class, or None if none of our classes gives it a constructor."""
    if "TypedDict" in base_names(cls):
        return _unpacked_parameters(cls)
    for ancestor in lineage(cls):
        if constructor := members_of(ancestor).get("__init__"):
            return _without_self(_function_parameters(constructor))
        if _record_options(ancestor) is not None:
            return _record_parameters(ancestor)
    return None


def format_call(start: str, parameters: list[Parameter], end: str = "") -> str:
    """Return `start(parameters)end` on one line if that fits, and else with a line for each parameter."""
    texts = []
    has_star = False
    for parameter in parameters:
        if parameter.name.startswith("_"):
            continue
        if parameter.is_keyword_only and not has_star:
            texts.append("*")
        has_star = has_star or parameter.is_keyword_only or parameter.name.startswith("*")
        texts.append(str(parameter))
    line = f"{start}({', '.join(texts)}){end}"
    if len(line) <= WIDTH or not texts:
        return line
    return "\n".join([f"{start}(", *(f"    {text}," for text in texts), f"){end}"])


def format_function(function: Definition, *, is_method: bool) -> str:
    """Return the `def` of a function, without `self` or `cls`."""
    parameters = _function_parameters(function)
    if is_method and "staticmethod" not in decorators_of(function.node):
        parameters = _without_self(parameters)
    keyword = "async def" if isinstance(function.node, ast.AsyncFunctionDef) else "def"
    result = f" -> {hint_of(function.node.returns)}" if function.node.returns else ""
    return format_call(f"{keyword} {function.name}", parameters, result)
