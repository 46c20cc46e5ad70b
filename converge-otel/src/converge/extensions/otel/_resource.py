"""The settings of the exporter: options, environment variables, and the resource that they describe."""

import logging
import os
import uuid
from importlib.metadata import version

from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.util.instrumentation import InstrumentationScope

lazy from converge.extensions.otel._plugin import OpenTelemetryOptions

_log = logging.getLogger(__name__)


def positive_number(name: str, default: int) -> int:
    """Return the number in the variable `name`; anything but a whole number above 0 is ignored, with a warning."""
    text = os.environ.get(name, "").strip()
    if not text:
        return default
    if text.isdecimal() and int(text) > 0:
        return int(text)
    _log.warning("%s is %r, not a whole number above 0; using %d", name, text, default)
    return default


_DEFAULT_SERVICE = "converge"


def resource_of(options: OpenTelemetryOptions) -> Resource:
    """Build the resource from the options, then `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES`, then defaults."""
    given = {"service.name": options.service_name, "service.instance.id": options.instance_id}
    named = {name: value for name, value in given.items() if value is not None}
    resource = Resource.create({"process.pid": os.getpid(), **named})
    missing = {}
    if str(resource.attributes["service.name"]).startswith("unknown_service"):  # the SDK's own default
        missing["service.name"] = _DEFAULT_SERVICE
    if not resource.attributes.get("service.instance.id"):  # SDKs before 1.40 make none
        missing["service.instance.id"] = str(uuid.uuid4())
    return resource.merge(Resource(missing))


def scope_of_converge() -> InstrumentationScope:
    """Return the instrumentation scope of all spans, those of user code that calls `trace` included."""
    return InstrumentationScope("converge", version("converge-core"))
