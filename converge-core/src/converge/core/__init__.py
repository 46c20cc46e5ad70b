"""Values and contracts that everything else is built on: no I/O, no plugins, no event loop."""

import converge.core._deprecated as _old_modules  # noqa: F401  # makes old module paths importable
