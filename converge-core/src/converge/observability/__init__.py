"""Metrics, traces, structured logs and a replayable message log. All of it is cheap to import."""

import converge.core._deprecated as _old_modules  # noqa: F401  # makes old module paths importable
