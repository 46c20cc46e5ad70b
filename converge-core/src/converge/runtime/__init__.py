"""The runtime: the loop that runs an agent and executes its decisions."""

import converge.core._deprecated as _old_modules  # noqa: F401  # makes old module paths importable
