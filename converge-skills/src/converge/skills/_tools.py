"""Turns skills into tools.

A call only looks into what was read at the start. So no path of a model reaches the file system, and a deploy that
edits the files in place does not change a running worker.

The list of a large skill's files is cut short, but the model can read the unlisted files too.
"""

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from pathlib import Path
from typing import Final

from attrs import frozen

from converge.core.errors import ToolParameterError
from converge.core.tools import FunctionTool, Tool, tool
from converge.skills._files import normalize_path, read_files
from converge.skills._folder import Skill, find_skills

type _SkillTool = FunctionTool[..., Awaitable[str | bytes]]

_MAX_LISTED_FILES: Final = 200


@frozen
class _Options:
    path: Path = Path("skills")
    only: list[str] | None = None


class Skills:
    """The tool plugin `skills`, which gives an agent one read-only tool for each skill in the folder `path`.

    A relative `path` is relative to `config_folder`. `only` names the skills to offer; by default, all are offered.

    `config_folder` is that of the config file, or else of the program. `only` takes the names of skills, not of their
    tools. For two folders, name the plugin twice; the limit on skills applies to each, after `only`.

    Each folder directly under `path` is a skill if it has a `SKILL.md`, in upper or lower case. It may be a link, or a
    mounted ConfigMap of Kubernetes. Hidden folders are ignored. Any other folder is left out with a warning, and is not
    searched further.

    These stop the start:

    - a `path` that does not exist, or has no skill for a model;
    - an empty `only`, or a name in it that is unknown or has `disable-model-invocation`;
    - an invalid `SKILL.md`, even if `only` leaves it out;
    - a skill whose tool has the name of another tool.
    """

    converge_options = _Options

    def __init__(
        self, path: str | Path = "skills", only: Sequence[str] | None = None, *, config_folder: Path = Path()
    ) -> None:
        self._folder = (config_folder / path).absolute()
        self._only = only

    async def open(self) -> Sequence[Tool]:
        """Read the folder, and return the tools. Raises the errors of `skill_tools`."""
        return await asyncio.to_thread(self._read_tools)

    async def close(self) -> None:
        """Do nothing, as no file stays open."""

    def _read_tools(self) -> list[_SkillTool]:
        return [_make_tool(skill, read_files(skill.root)) for skill in find_skills(self._folder, self._only)]


def skill_tools(path: str | Path, *, only: Sequence[str] | None = None) -> list[_SkillTool]:
    """Return the skills in the folder `path` as functions, for Pydantic AI, the OpenAI Agents SDK or LangGraph.

    It reads the folder at once. A relative `path` is relative to the current folder. `only` names the skills to offer;
    by default, all are offered. The functions return no images or PDFs, since each framework wants those in a form of
    its own.

    Raises `ValueError` for an invalid skill, an unknown name, no skill or more than 64; `OSError` for a folder that
    cannot be listed.
    """
    if isinstance(only, str):
        raise TypeError(f"only must be a list of names, such as [{only!r}]")
    tools = []
    for skill in find_skills(Path(path).absolute(), only):
        texts = {name: content for name, content in read_files(skill.root).items() if isinstance(content, str)}
        tools.append(_make_tool(skill, texts))
    return tools


def _make_tool(skill: Skill, files: Mapping[str, str | bytes]) -> _SkillTool:
    other_files = [name for name in files if name != skill.file.name]
    overview = (skill.instructions or skill.description) + _describe_files(other_files)

    async def read_skill(path: str = "") -> str | bytes:
        key = normalize_path(path)
        if key in ("", "SKILL.md"):
            return overview
        if key not in files:
            raise ToolParameterError(f"this skill has no file {path!r:.200}; call it without `path` for the list")
        return files[key]

    # Other frameworks take the name and the description from the function.
    read_skill.__name__ = skill.tool_name
    read_skill.__doc__ = description = f"{skill.description} Returns instructions to follow."
    skill_tool = tool(description=description, read_only=True, part_of_prompt=True)(read_skill)
    vars(skill_tool)["converge_inline"] = True  # the files are in the memory of this process, under any executor
    return skill_tool


def _describe_files(paths: list[str]) -> str:
    if not paths:
        return ""
    # A deep tree of libraries must not push the skill's own files off the list.
    by_depth = sorted(paths, key=lambda path: path.count("/"))
    lines = [f"- {path}" for path in by_depth[:_MAX_LISTED_FILES]]
    if len(paths) > _MAX_LISTED_FILES:
        lines.append(f"and {len(paths) - _MAX_LISTED_FILES} more")
    return "\n\nFiles that you can read by giving `path`:\n" + "\n".join(lines)
