"""Writes the help of each command. Click's own layout would change with its version and the terminal's width."""

import inspect
import pkgutil
import re
import textwrap
lazy from collections.abc import Iterator

import click

from converge.cli import main
from docs.generate.markdown import fenced, page, table
from docs.generate.source import entry_points

_INTRODUCTION = (
    "This page has what `--help` prints for each command. "
    "[The `converge` command](commands.md) has an overview and the exit codes."
)


def _subcommands(command: click.Command) -> dict[str, click.Command]:
    if command is not main.cli:
        return getattr(command, "commands", {})
    # The group itself would also offer the commands of other people's plugins.
    targets = {name: f"converge.cli._commands.{main._MODULES.get(name, name)}:{name}" for name in main._COMMANDS}
    targets |= entry_points("converge.commands")
    return {name: pkgutil.resolve_name(target) for name, target in targets.items()}


def commands(command: click.Command = main.cli, path: str = "converge") -> Iterator[tuple[str, click.Command]]:
    """Yield each of our commands that is not hidden, with the words that call it."""
    yield path, command
    for name, subcommand in sorted(_subcommands(command).items()):
        if not subcommand.hidden:
            yield from commands(subcommand, f"{path} {name}")


def _as_markdown(text: str) -> str:
    """Return text for a terminal as Markdown. Options become code, or the site would turn their `--` into a dash."""

    def convert(part: re.Match[str]) -> str:
        if part["option"]:
            return f"`{part['option']}`"
        return part["code"] or f"\\{part['markup']}"

    return re.sub(r"(?P<code>`[^`]*`)|(?<![\w-])(?P<option>--(?:\w[\w-]*)?)|(?P<markup>[*<\\$~])", convert, text)


def _paragraphs(help_text: str | None) -> Iterator[str]:
    for paragraph in inspect.cleandoc(help_text or "").split("\n\n"):
        # Click keeps the lines of a paragraph that begins with a backspace.
        if paragraph.lstrip().startswith("\b"):
            yield fenced("text", textwrap.dedent(paragraph.partition("\n")[2]))
        else:
            yield _as_markdown(paragraph)


def _placeholder(parameter: click.Parameter) -> str:
    if parameter.metavar:
        return parameter.metavar
    if isinstance(parameter.type, click.Choice):
        return "{" + "|".join(parameter.type.choices) + "}"
    return parameter.name.upper()


def _usage(path: str, command: click.Command, options: list[click.Option]) -> str:
    words = [path, "[OPTIONS]"] if options else [path]
    for argument in command.params:
        if isinstance(argument, click.Argument):
            word = _placeholder(argument)
            if not argument.metavar:
                word = word if argument.required else f"[{word}]"
                word += "..." if argument.nargs != 1 else ""
            words.append(word)
    if isinstance(command, click.Group):
        words.append("[COMMAND]" if command.invoke_without_command else "COMMAND")
    return " ".join(words)


def _option_row(option: click.Option) -> tuple[str, str]:
    if option.is_flag or option.count:
        value = ""
    elif isinstance(option.flag_value, str):
        value = f" [{_placeholder(option)}]"
    else:
        value = f" {_placeholder(option)}"
    names = ", ".join(f"`{name}{value}`" for name in [*option.opts, *option.secondary_opts])
    sentences = [_as_markdown(option.help or "")]
    if option.required:
        sentences.append("Required.")
    if option.show_default:
        default = ", ".join(option.default) if option.multiple else option.default
        sentences.append(f"Default: `{default}`.")
    return names, " ".join(sentences)


def _blocks() -> Iterator[str]:
    yield _INTRODUCTION
    for path, command in commands():
        options = [option for option in command.params if isinstance(option, click.Option) and not option.hidden]
        is_nested = path.count(" ") > 1
        yield f"{'###' if is_nested else '##'} `{path}`"
        yield fenced("text", _usage(path, command, options))
        yield from _paragraphs(command.help)
        yield table(["option", "meaning"], map(_option_row, options))
        yield from _paragraphs(command.epilog)


def render() -> str:
    """Return the text of the page."""
    return page("Command-line options", "the help of the commands", _blocks())
