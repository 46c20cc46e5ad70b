"""The `converge` command."""

import converge.core._deprecated as _old_modules  # noqa: F401  # makes old module paths importable
