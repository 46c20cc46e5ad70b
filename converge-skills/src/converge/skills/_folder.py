"""Finds the skills in a folder, checks them, and names their tools.

The name of a tool is in lower case, and has no accents. If the skill's name is too long, or has letters that are not
Latin, the tool's name ends with a stable digest.
"""

import hashlib
import logging
import re
import unicodedata
from pathlib import Path
from typing import Final
lazy from collections.abc import Sequence

from attrs import frozen

from converge.core.text import did_you_mean
from converge.skills._files import list_visible, read_file, real_folder_of
from converge.skills._front_matter import NOT_FOR_MODELS, parse_skill

_MAX_SKILLS: Final = 64  # half of the 128 tools that OpenAI takes in a request
_MAX_TOOL_NAME: Final = 64  # the limit of OpenAI, Gemini and Bedrock

_log = logging.getLogger("converge.skills")


@frozen
class Skill:
    """What the `SKILL.md` at `file` says. `root` is the real folder of its files."""

    file: Path
    root: Path
    name: str
    description: str
    instructions: str
    is_for_models: bool

    @property
    def tool_name(self) -> str:
        """The name of its tool, in the characters and the length that all vendors take."""
        decomposed = unicodedata.normalize("NFKD", self.name.casefold())
        unaccented = "".join(character for character in decomposed if not unicodedata.combining(character))
        tool_name = "_".join(["skill", *re.findall("[a-z0-9]+", unaccented)])
        has_lost_letters = any(character.isalnum() and not character.isascii() for character in unaccented)
        if len(tool_name) <= _MAX_TOOL_NAME and not has_lost_letters:
            return tool_name
        # What is left of the name may be the same for another skill.
        suffix = "_" + hashlib.sha256(self.name.encode()).hexdigest()[:8]
        return tool_name[: _MAX_TOOL_NAME - len(suffix)] + suffix


def find_skills(folder: Path, only: Sequence[str] | None) -> list[Skill]:
    """Return the skills in `folder` that a model may use, or those that `only` names.

    Raises `ValueError` with the file and the cause.
    """
    if not folder.is_dir():
        raise ValueError(f"the folder of skills was not found: {folder}; create it, or name another one as `path`")
    skills = _read_skills(folder)
    if not skills:
        raise ValueError(f"{folder} has no skill; put each into a folder of its own, as {folder / 'NAME' / 'SKILL.md'}")
    if only is not None:
        skills = _choose(skills, only, folder)
    skills = [skill for skill in skills if skill.is_for_models]
    if not skills:
        raise ValueError(f"each skill in {folder} has {NOT_FOR_MODELS}; remove that line from one, or give no skills")
    _refuse_equal_tool_names(skills)
    if len(skills) > _MAX_SKILLS:
        raise ValueError(
            f"{len(skills)} skills of {folder} are too many for one agent; choose at most {_MAX_SKILLS} with `only`"
        )
    return skills


def _read_skills(folder: Path) -> list[Skill]:
    skills: list[Skill] = []
    for entry in list_visible(folder):
        if entry.is_file():  # such as a README
            continue
        files = list_visible(entry) if entry.is_dir() else []
        skill_file = next((file for file in files if file.name.lower() == "skill.md"), None)
        if skill_file is None:
            _log.warning("%s is left out: it has no SKILL.md, and its subfolders are not searched for skills", entry)
            continue
        try:
            skills.append(_read_skill(skill_file))
        except ValueError as error:
            raise ValueError(f"{skill_file}: {error}") from None
    return skills


def _read_skill(file: Path) -> Skill:
    root = real_folder_of(file.parent)
    text = read_file(file, root)
    if isinstance(text, bytes):
        raise ValueError("it is an image or a PDF; write it as Markdown")
    parts = parse_skill(text)
    name = unicodedata.normalize("NFC", parts.name or file.parent.name)
    if not any(character.isalnum() for character in name):
        raise ValueError(f"its name {name!r} needs a letter or a digit")
    return Skill(file, root, name, parts.description, parts.instructions, parts.is_for_models)


def _choose(skills: list[Skill], only: Sequence[str], folder: Path) -> list[Skill]:
    if not only:
        raise ValueError("`only` is empty; name a skill, or leave the option out to get all of them")
    known = [skill.name for skill in skills]
    wanted = [unicodedata.normalize("NFC", name) for name in only]
    for name in wanted:
        if name not in known:
            hint = did_you_mean(name, known)
            raise ValueError(f"`only` names {name!r}, but the skills in {folder} are {', '.join(known)}.{hint}")
    chosen = [skill for skill in skills if skill.name in wanted]
    for skill in chosen:
        if not skill.is_for_models:
            raise ValueError(f"`only` names {skill.name!r}, but {skill.file} has {NOT_FOR_MODELS}; remove one of them")
    return chosen


def _refuse_equal_tool_names(skills: list[Skill]) -> None:
    by_tool_name: dict[str, Skill] = {}
    for skill in skills:
        first = by_tool_name.setdefault(skill.tool_name, skill)
        if first is not skill:
            raise ValueError(f"{first.file} and {skill.file} both give the tool {skill.tool_name}; change one `name`")
