"""`--env-file`: environment variables from a file."""

import io
import re
from typing import Final

import click
lazy from dotenv.main import DotEnv
lazy from dotenv.parser import Binding, parse_stream

from converge.cli._output import printable
from converge.core.text import read_text

_NAME: Final = re.compile(r"[\w.-]+")


def _load(context: click.Context, parameter: click.Parameter, files: tuple[str, ...]) -> None:
    """Set the variables of `files` that are not set yet. A later file wins over an earlier one."""
    if not files or context.resilient_parsing:
        return

    text = "\n".join(map(_read, files))
    # `load_dotenv` would silently do nothing under PYTHON_DOTENV_DISABLED, although the user has named the file.
    DotEnv(None, stream=io.StringIO(text), override=False).set_as_environment_variables()


def _read(file: str) -> str:
    """Return the text of a valid file. Errors quote none of it, because it holds secrets."""
    try:
        text = read_text(file)
    except OSError as error:
        raise click.BadParameter(f"cannot read {printable(file)}: {error.strerror}; check the path") from None
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    for binding in parse_stream(io.StringIO(text)):
        if not _is_valid(binding):
            raise click.BadParameter(
                f"{printable(file)}, line {_line_of(binding)}: cannot be parsed; "
                "write NAME=value, close each quote, and start a comment with #"
            )
    return text


def _is_valid(binding: Binding) -> bool:
    if binding.key is None:
        return not binding.error
    if binding.value is None:  # python-dotenv would skip it, but it may be the rest of a key that was wrapped
        return False
    return _NAME.fullmatch(binding.key) is not None


def _line_of(binding: Binding) -> int:
    """Return the line of a statement. For the parser, it starts with the blank lines above it."""
    statement = binding.original.string
    blank_start = statement.removesuffix(statement.lstrip())
    return binding.original.line + blank_start.count("\n")


env_file_option = click.option(
    "--env-file",
    type=click.Path(),
    metavar="FILE",
    multiple=True,
    is_eager=True,  # other options read variables
    expose_value=False,
    callback=_load,
    help="Read environment variables from this file, such as .env; those already set win.",
)
