"""The lifecycle plugin `otel`, which can also be used in code."""

import asyncio
import logging
import os
import threading
import time
from collections import Counter
from typing import ClassVar, Literal, Self
from urllib.parse import urlsplit
lazy from collections.abc import Callable, Mapping
lazy from types import TracebackType

from attrs import Attribute, field, frozen, validators

from converge.observability.tracing import register_span_exporter, unregister_span_exporter
from converge.plugins import Secret, hookimpl
lazy from converge.extensions.otel._metrics import MetricPipeline
lazy from converge.extensions.otel._resource import resource_of, scope_of_converge
lazy from converge.extensions.otel._spans import SpanPipeline
lazy from converge.observability.metrics import MetricsCollector

MAX_FLUSH_TIMEOUT_SEC = 4.5
"""The maximum time that a stop may wait for the collector: Converge cancels a lifecycle listener after 5 s."""


def _check_endpoint(_: object, __: Attribute[str | None], value: str | None) -> None:
    if value is None:
        return
    url = urlsplit(value)
    if url.scheme not in ("http", "https") or not url.hostname:
        raise ValueError(f"{value!r} is not the URL of a collector; write one such as http://127.0.0.1:4318")
    if url.username or url.password:
        raise ValueError('the URL must not have a password; write headers = { authorization = { env = "NAME" } }')
    if url.query or url.fragment:
        raise ValueError(f"{value!r} has a query; write the base URL, to which v1/traces and v1/metrics are added")


@frozen(kw_only=True)
class OpenTelemetryOptions:
    """Options of the `otel` hooks plugin.

    `endpoint`: the base URL of the collector, to which `/v1/traces` and `/v1/metrics` are added. `service_name` and
    `instance_id`: identify the process; by default `OTEL_SERVICE_NAME` or "converge", and a new UUID for
    each process. `headers`: sent with each request, such as `{ authorization = { env = "OTLP_TOKEN" } }`.

    `traces`, `metrics`: whether to push them. `metrics_interval_sec`: how often (`OTEL_METRIC_EXPORT_INTERVAL`, 60 s).
    `queue_size`: the maximum number of queued spans (`OTEL_BSP_MAX_QUEUE_SIZE`, 2,048); further ones are dropped and
    counted. `flush_timeout_sec`: how long the last agent's stop may wait for the collector to accept the remaining
    data.

    `flush_timeout_sec` is at most 4.5. `endpoint` defaults to `OTEL_EXPORTER_OTLP_ENDPOINT`, then
    `http://localhost:4318`. `headers` come only from the environment, by default from `OTEL_EXPORTER_OTLP_HEADERS`.
    `instance_id` sets `service.instance.id`, which `OTEL_RESOURCE_ATTRIBUTES` can give too. The SDK's variables for
    timeouts, compression, certificates, batches, span limits and sampling apply, and so does `OTEL_SDK_DISABLED`.

    Metrics are pushed as cumulative counters and gauges, under their Prometheus names without `_total`. A config allows
    one collector; for more, create `OpenTelemetry` objects in code.
    """

    endpoint: str | None = field(default=None, validator=_check_endpoint)
    service_name: str | None = None
    instance_id: str | None = None
    headers: dict[str, Secret] = field(factory=dict)
    traces: bool = True
    metrics: bool = True
    metrics_interval_sec: float | None = field(default=None, validator=validators.optional(validators.gt(0)))
    queue_size: int | None = field(default=None, validator=validators.optional(validators.ge(1)))
    flush_timeout_sec: float = field(default=4.0, validator=[validators.gt(0), validators.le(MAX_FLUSH_TIMEOUT_SEC)])


SpanResult = Literal["exported", "dropped", "failed"]
"""Accepted by the collector; not queued, because the queue was full; or the export failed."""


class SpanCounts:
    """Counts spans by their result, here and in the process's metrics. Thread-safe."""

    def __init__(self, metrics: MetricsCollector | None) -> None:
        self._metrics = metrics
        self._lock = threading.Lock()
        self._counts: Counter[str] = Counter()

    def add(self, result: SpanResult, spans: int) -> None:
        """Add `spans` to the count for `result`."""
        with self._lock:
            self._counts[f"spans_{result}"] += spans
        if self._metrics is not None:
            self._metrics.inc(f"converge_otel_spans_{result}_total", spans)

    def snapshot(self) -> Counter[str]:
        """Return the current counts."""
        with self._lock:
            return Counter(self._counts)


_ABORT_SEC = 0.5  # the part of the flush timeout in which the SDK's threads can end
_log = logging.getLogger(__name__)


class OpenTelemetry:
    """Pushes the spans of this process, and what `metrics_collector` counts, to an OTLP collector over HTTP.

    As a lifecycle plugin it starts with the first agent of the process and stops after the last. In code, use `start`
    and `stop`, or a `with` block. Keywords are the fields of `OpenTelemetryOptions`.

    When the collector is slow, unreachable or broken, spans are lost, and agents do not wait: only stopping waits for
    the collector, at most `flush_timeout_sec`. `counters` has the numbers of `spans_exported`, `spans_dropped` (the
    queue was full) and `spans_failed`. Several instances with different collectors are independent.

    After `lifecycle.add(telemetry, "otel")`, it follows the runtimes of that `Lifecycle`; give them the same
    `metrics_collector`. The counters are metrics too, such as `converge_otel_spans_exported_total`. A request that the
    collector holds open outlasts a stop in a daemon thread, until the SDK's timeout.
    """

    converge_options: ClassVar[type[OpenTelemetryOptions]] = OpenTelemetryOptions

    def __init__(
        self,
        endpoint: str | None = None,
        service_name: str | None = None,
        instance_id: str | None = None,
        headers: Mapping[str, str | Secret] | None = None,
        *,
        traces: bool = True,
        metrics: bool = True,
        metrics_interval_sec: float | None = None,
        queue_size: int | None = None,
        flush_timeout_sec: float = 4.0,
        metrics_collector: MetricsCollector | None = None,
    ) -> None:
        self._options = OpenTelemetryOptions(
            endpoint=endpoint,
            service_name=service_name,
            instance_id=instance_id,
            headers={
                key: value if isinstance(value, Secret) else Secret(value) for key, value in (headers or {}).items()
            },
            traces=traces,
            metrics=metrics,
            metrics_interval_sec=metrics_interval_sec,
            queue_size=queue_size,
            flush_timeout_sec=flush_timeout_sec,
        )
        self._collector = metrics_collector
        self._counts = SpanCounts(metrics_collector)
        self._lock = threading.Lock()
        self._agents = 0
        self._spans: SpanPipeline | None = None
        self._metrics: MetricPipeline | None = None

    @property
    def counters(self) -> Counter[str]:
        """How many spans were exported, dropped and failed so far."""
        return self._counts.snapshot()

    def start(self) -> None:
        """Start pushing. Does nothing when it has started already, or with `OTEL_SDK_DISABLED=true`.

        Opens no connection; the SDK logs later when the collector is unreachable.
        """
        if os.environ.get("OTEL_SDK_DISABLED", "").strip().lower() == "true":
            _log.info("OTEL_SDK_DISABLED is true: traces and metrics are not pushed")
            return
        with self._lock:
            self._open()

    def stop(self) -> None:
        """Flush queued data and stop the SDK's threads, within `flush_timeout_sec`. Safe to call twice.

        A request that the collector does not answer may continue in a daemon thread, for `OTEL_EXPORTER_OTLP_TIMEOUT`
        (10 s).
        """
        with self._lock:
            spans = self._spans
            metrics = self._metrics
            self._spans = None
            self._metrics = None
        if spans is not None:
            unregister_span_exporter(spans)
        _close(spans, metrics, self._options.flush_timeout_sec)

    async def stop_async(self) -> None:
        """Run `stop` in a thread, without blocking the event loop. If cancelled, the stop still completes."""
        loop = asyncio.get_running_loop()
        done = asyncio.Event()

        def work() -> None:
            self.stop()
            try:
                loop.call_soon_threadsafe(done.set)
            except RuntimeError:
                _log.debug("the event loop was closed before all spans were pushed")

        threading.Thread(target=work, name="converge-otel-stop", daemon=True).start()
        await done.wait()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    @hookimpl
    def converge_runtime_starting(self) -> None:
        """Start with the first agent."""
        self._agents += 1
        self.start()

    @hookimpl(trylast=True)
    async def converge_runtime_stopped(self) -> None:
        """Stop after the last agent."""
        self._agents = max(self._agents - 1, 0)
        if self._agents == 0:
            await self.stop_async()

    def _open(self) -> None:
        options = self._options
        headers = {key: value.reveal() for key, value in self._options.headers.items()}
        endpoint = None if options.endpoint is None else options.endpoint.rstrip("/")
        resource = resource_of(options)
        scope = scope_of_converge()
        if options.traces and self._spans is None:
            self._spans = SpanPipeline(endpoint, headers, options.queue_size, resource, scope, self._counts)
            register_span_exporter(self._spans)
        if options.metrics and self._collector is not None and self._metrics is None:
            self._metrics = MetricPipeline(
                endpoint, headers, options.metrics_interval_sec, resource, scope, self._collector
            )


def _close(spans: SpanPipeline | None, metrics: MetricPipeline | None, timeout_sec: float) -> None:
    """Flush both concurrently. Data not sent in time is lost."""
    until = time.monotonic() + timeout_sec
    patience = timeout_sec - min(_ABORT_SEC, timeout_sec / 2)
    closing = []
    if spans is not None:
        closing.append(_in_thread(spans.shutdown))
    if metrics is not None:
        closing.append(_in_thread(lambda: metrics.shutdown(patience)))
    for thread in closing:
        thread.join(max(until - (timeout_sec - patience) - time.monotonic(), 0))
    if spans is not None and closing[0].is_alive():
        _log.warning("the collector did not accept all spans within %s s; the rest is lost", patience)
        spans.abort()
    for thread in closing:
        thread.join(max(until - time.monotonic(), 0))


def _in_thread(call: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=call, name="converge-otel-flush", daemon=True)
    thread.start()
    return thread
