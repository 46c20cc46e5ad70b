"""Serving HTTP. `converge.observability.http` has the public names.

- `server` is a small HTTP server, with a minimum `pace`.
- `asgi` guards the larger servers of other distributions.
"""
