"""The metrics of the process as OpenTelemetry's observable instruments."""

import logging
import math
import re
import threading
from typing import Literal
lazy from collections.abc import Iterable

from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.metrics import Observation
from opentelemetry.sdk.environment_variables import OTEL_METRIC_EXPORT_INTERVAL
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
lazy from opentelemetry.metrics import CallbackOptions
lazy from opentelemetry.sdk.resources import Resource
lazy from opentelemetry.sdk.util.instrumentation import InstrumentationScope

from converge.extensions.otel._resource import positive_number
lazy from converge.observability.metrics import MetricsCollector

_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_.\-/]{0,254}", re.ASCII)  # valid instrument names, per the specification
_INTERVAL_MS = 60_000  # the specification's default
_SHUTDOWN_MS = 200
_log = logging.getLogger(__name__)


def instrument_name(name: str, kind: Literal["counter", "gauge"]) -> str | None:
    """Return the OpenTelemetry name for a Prometheus metric name, without `_total`, or None if it is invalid."""
    if kind == "counter":
        name = name.removesuffix("_total")
    name = name.replace(":", ".").lstrip("_.")
    return name if _NAME.fullmatch(name) else None


class MetricPipeline:
    """Pushes the metrics of `metrics` every `interval_sec` seconds, from its own thread. Counters are cumulative.

    The SDK's own thread is not enough: instruments must exist before a collection, and new counters appear at any time.
    """

    def __init__(
        self,
        endpoint: str | None,
        headers: dict[str, str],
        interval_sec: float | None,
        resource: Resource,
        scope: InstrumentationScope,
        metrics: MetricsCollector,
    ) -> None:
        self._metrics = metrics
        self._names: dict[str, str | None] = {}
        self._values: dict[str, list[Observation]] = {}
        if interval_sec is None:
            interval_sec = positive_number(OTEL_METRIC_EXPORT_INTERVAL, _INTERVAL_MS) / 1_000
        self._interval = interval_sec
        exporter = OTLPMetricExporter(endpoint and f"{endpoint}/v1/metrics", headers=headers)
        self._reader = PeriodicExportingMetricReader(exporter, export_interval_millis=math.inf)
        self._provider = MeterProvider([self._reader], resource, shutdown_on_exit=False)
        self._meter = self._provider.get_meter(scope.name, scope.version)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._push_regularly, name="converge-otel-metrics", daemon=True)
        self._thread.start()

    def shutdown(self, timeout_sec: float) -> None:
        """Push one last time and stop the thread, within about `timeout_sec` if the collector is unreachable."""
        self._stopped.set()
        self._thread.join(timeout_sec)
        self._provider.shutdown(_SHUTDOWN_MS)  # wakes a request that waits for its next attempt
        self._thread.join(_SHUTDOWN_MS / 1_000)

    def _push_regularly(self) -> None:
        stopped = False
        while not stopped:
            stopped = self._stopped.wait(self._interval)
            try:
                self._update()
                self._reader.collect()
            except Exception:  # noqa: BLE001  # the next push may succeed
                _log.warning("pushing the metrics failed", exc_info=True)

    def _update(self) -> None:
        """Read the current values, and create missing instruments."""
        values: dict[str, list[Observation]] = {}
        for name, kind, labels, value in self._metrics.series():
            if name not in self._names:
                self._names[name] = self._instrument(name, kind)
            if (instrument := self._names[name]) is not None:
                values.setdefault(instrument, []).append(Observation(value, labels))
        self._values = values

    def _instrument(self, name: str, kind: Literal["counter", "gauge"]) -> str | None:
        instrument = instrument_name(name, kind)
        if instrument is None or instrument in self._names.values():
            _log.warning("the metric %r has no unique valid name in OpenTelemetry and is not pushed", name)
            return None

        def observe(_: CallbackOptions) -> Iterable[Observation]:
            return self._values.get(instrument, ())

        if kind == "counter":
            self._meter.create_observable_counter(instrument, [observe])
        else:
            self._meter.create_observable_gauge(instrument, [observe])
        return instrument
