"""Sending a test notice."""

import time
from functools import partial
from typing import cast
from uuid import uuid4

from converge.application._alerts.receivers import Refused, receivers_of, request
from converge.application._program import load_target
from converge.core._user_code import describe
from converge.inspection import Need
from converge.plugins import default_manager
from converge.plugins._features import read_options
from converge.runtime.errors import ConfigError
lazy from converge.application._alerts import Options


async def try_alerts(program: str) -> dict[str, str | None]:
    """Send a test notice to each receiver of a program, and call its heartbeat. Return each one's error, or None.

    `program` is a file, a module or a configuration, as for `converge run`. Raises `ConfigError` if it has nothing to
    try, and a `PluginError` for an invalid `[alerts]`.
    """
    config = load_target(program, [])
    options = cast("Options", read_options(default_manager(), "alerts", config.features.get("alerts", {})))
    text = "This is a test of Converge's alerts."
    notice = Need(
        kind="test", id="test", text=text, link=options.url_of("#/now"), since=time.time(), notice_id=uuid4().hex
    )
    tries = {receiver.name: partial(receiver.send, notice) for receiver in receivers_of(config, options)}
    if options.heartbeat_url is not None:
        tries["the heartbeat"] = partial(request, options.heartbeat_url)
    if not tries:
        problem = "nobody would be told; give it a webhook, or name the program that has a function with @app.on_need"
        raise ConfigError(config.place("[alerts]"), problem)
    errors: dict[str, str | None] = dict.fromkeys(tries)
    for name, send in tries.items():
        try:
            await send()
        except Refused as refusal:
            errors[name] = f"ConnectionError: {refusal}" + (refusal.reason and f": {refusal.reason}")
        except Exception as error:  # noqa: BLE001  # it is the result
            errors[name] = describe(error)
    return errors
