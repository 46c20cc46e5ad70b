"""Deprecated. `converge.core._deprecated.table` says where its names are now."""

from converge.core._deprecated import fill_old_module

fill_old_module(__name__)
