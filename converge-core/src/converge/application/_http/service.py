"""`[http]`: the routes `/health`, `/ready` and `/metrics`, and the task API."""

import json
from contextlib import asynccontextmanager
lazy from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

from converge.application._health import _asked_path
from converge.application._private import private
from converge.core._user_code import call_in_thread
from converge.observability._http.server import Address, HttpServer, Response
from converge.observability.errors import AddressError
from converge.observability.metrics import CONTENT_TYPE, _format_families
from converge.plugins._options import InvalidOptions, read_secret
from converge.runtime.errors import ConfigError
lazy from converge.application._health import Health, Report
lazy from converge.application._http.task_api import TaskApi
lazy from converge.application.config import Config
lazy from converge.core.store import Store
lazy from converge.observability._http.server import Handler, Route

type GetReport = Callable[[], Awaitable[Report]]
"""Returns the report of the whole run."""

_MIN_TOKEN_LENGTH = 16


def check_http(config: Config) -> None:
    """Raise a `ConfigError` when the address or the token in `[http]` cannot be used."""
    _server(config, {}, {})
    _token(config)


@asynccontextmanager
async def serve_health(
    config: Config, get_report: GetReport, on_listening: Callable[[str], None], store: Store | None
) -> AsyncIterator[None]:
    """Serve `/health`, `/ready` and `/metrics` as `[http]` asks for, while the block runs. `on_listening` gets the URL.

    With a token, the task API on `store` is served too. Raises `OSError` when the address cannot be listened on.
    """

    async def report_for(path: str) -> Report:
        with _asked_path.set(path):
            return await get_report()

    async def health() -> Response:
        return _health_response((await report_for("/health")).health, "healthy")

    async def ready() -> Response:
        return _health_response((await report_for("/ready")).ready, "ready")

    async def metrics() -> Response:
        return Response(_format_families((await get_report()).families), content_type=CONTENT_TYPE)

    routes: dict[str, Route] = {"/health": health, "/ready": ready, "/metrics": metrics}
    mounts: dict[str, Handler] = {}
    if (token := _token(config)) is not None and store is not None:
        api = await call_in_thread("converge-open", TaskApi, store, token)
        routes["/openapi.json"], mounts["/tasks/"] = api.openapi, api.handle
    server = _server(config, routes, mounts)
    if server is None:
        yield
        return
    async with server:
        with private(*server.descriptors):
            on_listening(server.url)
            yield


def _token(config: Config) -> str | None:
    if config.http.token is None:
        return None
    place = config.place("[http] token")
    if config.http.listen is None:
        raise ConfigError(place, 'the task API needs an address; add listen = "127.0.0.1:9464"')
    try:
        token = read_secret(config.http.token).reveal().strip()
    except InvalidOptions as invalid:
        raise ConfigError(place, invalid.problems[0][1]) from None
    if len(token) < _MIN_TOKEN_LENGTH:
        raise ConfigError(place, f"it needs at least {_MIN_TOKEN_LENGTH} characters; try `openssl rand -hex 32`")
    return token


def _server(config: Config, routes: Mapping[str, Route], mounts: Mapping[str, Handler]) -> HttpServer | None:
    if config.http.listen is None:
        return None
    try:
        return HttpServer(routes, Address.parse(config.http.listen), public=config.http.public, mounts=mounts)
    except AddressError as error:
        raise ConfigError(config.place("[http] listen"), str(error)) from None


def _health_response(health: Health, word: str) -> Response:
    body = {word: health.ok, "agents": health.agents, f"not_{word}": list(health.problems)}
    return Response(json.dumps(body) + "\n", 200 if health.ok else 503, "application/json")
