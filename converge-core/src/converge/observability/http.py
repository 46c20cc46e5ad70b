"""Listening addresses, a small server for the health checks and metrics of a plugin, and a guard for larger ones."""

from __future__ import annotations

from converge._features.http.asgi import AsgiGuard, read_tokens
from converge._features.http.server import Address, HttpServer, Response, Route, is_loopback
from converge.core._deprecated import keep_old_names

__all__ = ["Address", "AsgiGuard", "HttpServer", "Response", "Route", "is_loopback", "read_tokens"]

keep_old_names(__name__)
