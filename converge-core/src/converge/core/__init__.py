"""Values and contracts that everything else is built on. It is the lowest layer, and loads none of the others."""

import converge.core._deprecated as _old_modules  # noqa: F401  # makes old module paths importable
