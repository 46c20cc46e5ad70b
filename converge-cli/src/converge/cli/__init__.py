"""The `converge` command."""

import converge.core as _old_modules  # noqa: F401  # makes old module paths importable
