"""Sphinx: MyST Markdown, the furo theme; no network at build time."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

project = "Converge"
author = "The Converge authors"
project_copyright = "The Converge authors, Apache-2.0"
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx_click", "generate"]
html_theme = "furo"
html_title = "Converge"
exclude_patterns = ["_build"]
myst_heading_anchors = 3
myst_enable_extensions = ["colon_fence"]
default_role = "code"  # docstrings put code in single backticks
add_module_names = False
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
toc_object_entries_show_parents = "hide"
