"""Sphinx: MyST Markdown, the furo theme; no network at build time."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

project = "Converge"
author = "The Converge authors"
project_copyright = "The Converge authors, Apache-2.0"
extensions = [
    "myst_parser",
    "sphinx_copybutton",
    "sphinx_llm.txt",
    "sphinxcontrib.mermaid",
    "highlights",
    "sidebar",
    "outside_links",
    "llms",
]
html_theme = "furo"
html_title = "Converge"
html_static_path = ["_static"]
html_css_files = ["diagrams.css", "examples.css"]
exclude_patterns = ["_build"]
myst_heading_anchors = 3
myst_enable_extensions = ["alert"]  # the boxes that a repository's web page draws too
myst_fence_as_directive = ["mermaid"]  # the fence that a repository's web page draws too
# Where a block has prompts, the button copies only the commands.
copybutton_prompt_text = r"(?:host|guest|anyone)?\$ "
copybutton_prompt_is_regexp = True
copybutton_line_continuation_character = "\\"
mermaid_height = "auto"
mermaid_fullscreen = False
llms_txt_description = "A Python library for tasks, durable workflows and AI agents, on SQLite or PostgreSQL."
llms_txt_full_build = True
llms_txt_nested_enabled = False
llms_txt_suffix_mode = "replace"
llms_txt_exclude = ["design/*"]
llms_txt_build_parallel = False  # the second build then reuses the pages that the first has read
