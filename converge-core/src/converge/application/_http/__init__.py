"""The HTTP server of a run: `[http]`.

- `service` answers `/health`, `/ready` and `/metrics`, from the reports of `converge.application._health`.
- `task_api` submits and shows tasks.

It is no `Feature`: with several processes it is their supervisor that serves, and that one runs no services.
"""
