"""Policies for admission, trust, governance and allowed actions. A policy that fails denies the request."""

import converge.core._deprecated as _old_modules  # noqa: F401  # makes old module paths importable
