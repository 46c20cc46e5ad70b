"""Listening addresses, and a small server for the health checks and metrics of a plugin."""

from __future__ import annotations

from converge.core._deprecated import keep_old_names
from converge.observability._http import Address, HttpServer, Response, Route, is_loopback

__all__ = ["Address", "HttpServer", "Response", "Route", "is_loopback"]

keep_old_names(__name__)
