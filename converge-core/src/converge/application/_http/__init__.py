"""The HTTP server of a run: `[http]`.

- `server` is a small HTTP server, with a minimum `pace`. `asgi` guards the larger servers of other distributions.
- `service` answers `/health`, `/ready` and `/metrics`, from the reports of `converge.application._health`.
- `task_api` submits and shows tasks.

No hooks: with several processes it is their supervisor that serves, and that one runs no agents and no services.
"""

from converge.plugins import Feature

feature = Feature()
