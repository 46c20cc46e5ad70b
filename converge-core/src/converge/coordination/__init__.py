"""How agents work together through a store: tasks with leases, pools, and votes."""

import converge.core._deprecated as _old_modules  # noqa: F401  # makes old module paths importable
