"""Agent Skills as tools: procedures that a model reads only when it needs them.

A *skill* is a folder with a `SKILL.md`, and any further files. That file begins with *front matter*, which has the
skill's name and description. The rest of it is the *instructions*. See docs/skills.md.
"""

from converge.skills._tools import Skills, skill_tools

__all__ = ["Skills", "skill_tools"]
