"""Converge's spans, converted to those of OpenTelemetry's SDK and pushed through its queue to the collector."""

import logging
import threading
import time
lazy from collections.abc import Mapping, Sequence

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.environment_variables import OTEL_BSP_MAX_EXPORT_BATCH_SIZE, OTEL_BSP_MAX_QUEUE_SIZE
from opentelemetry.sdk.trace import ReadableSpan, SpanLimits, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import Decision, ParentBased, Sampler
from opentelemetry.trace import (
    Link,
    NonRecordingSpan,
    SpanContext,
    SpanKind,
    Status,
    StatusCode,
    TraceFlags,
    set_span_in_context,
)
lazy from opentelemetry.sdk.resources import Resource
lazy from opentelemetry.sdk.util.instrumentation import InstrumentationScope

from converge.extensions.otel._resource import positive_number
lazy from converge.extensions.otel._plugin import SpanCounts
lazy from converge.observability import tracing
lazy from converge.observability.tracing import Span

type Value = str | bool | int | float | tuple[str]
_ARRAYS = frozenset({"gen_ai.response.finish_reasons"})  # in the semantic conventions; our spans have single values
_INT64 = 2**63


def clean(attributes: Mapping[str, object], most: int | None, longest: int | None) -> dict[str, Value]:
    """Return the last `most` attributes in a form that OTLP accepts, with strings cut to `longest` characters.

    An integer of more than 64 bits becomes text, and an unsupported value its type name. Otherwise OTLP would reject
    the whole batch.
    """
    items = list(attributes.items())
    if most is not None and len(items) > most:
        items = items[len(items) - most :]
    cleaned = {text(str(name)): _value(value, longest) for name, value in items}
    return cleaned | {name: (value,) for name in _ARRAYS if isinstance(value := cleaned.get(name), str)}


def text(value: str, longest: int | None = None) -> str:
    """Return `value` as valid UTF-8; lone surrogates are escaped."""
    if longest is not None:
        value = value[:longest]
    return value if value.isascii() else value.encode(errors="backslashreplace").decode()


def _value(value: object, longest: int | None) -> Value:
    if isinstance(value, str):
        return text(value, longest)
    if isinstance(value, bool | float):
        return value
    if isinstance(value, int):
        return value if -_INT64 <= value < _INT64 else text(hex(value), longest)
    return type(value).__name__


KINDS = {
    "internal": SpanKind.INTERNAL,
    "producer": SpanKind.PRODUCER,
    "consumer": SpanKind.CONSUMER,
    "client": SpanKind.CLIENT,
    "server": SpanKind.SERVER,
}
_SAMPLED = TraceFlags(TraceFlags.SAMPLED)
_NOT_SAMPLED = TraceFlags(TraceFlags.DEFAULT)
_UNSET = Status(StatusCode.UNSET)
_MAX_ERROR = 1_000


class WaitingSpan(ReadableSpan):
    """A queued span, converted later in the SDK's thread."""

    def __init__(self, span: Span) -> None:
        self.span = span

    @property
    def context(self) -> SpanContext:
        return _ANY_SAMPLED


class Conversion:
    """Converts spans to those of the SDK, within the limits of its environment variables `OTEL_SPAN_…_LIMIT`."""

    def __init__(self, resource: Resource, scope: InstrumentationScope) -> None:
        self._resource = resource
        self._scope = scope
        self._limits = SpanLimits()

    def __call__(self, span: Span) -> ReadableSpan:
        """Return the SDK's span for `span`, which has ended."""
        limits = self._limits
        attributes = clean(span.attributes, limits.max_span_attributes, limits.max_span_attribute_length)
        status = _UNSET
        if span.error is not None:
            attributes["error.type"] = text(span.error.partition(":")[0])
            status = Status(StatusCode.ERROR, text(span.error, _MAX_ERROR))
        return ReadableSpan(
            name=text(span.name),
            context=_context(span.context),
            parent=parent_of(span),
            resource=self._resource,
            attributes=attributes,
            links=[Link(_context(link, is_remote=True)) for link in span.links[: limits.max_links]],
            kind=KINDS[span.kind],
            status=status,
            start_time=span.start_ns,
            end_time=span.end_ns,
            instrumentation_scope=self._scope,
        )


def parent_of(span: Span) -> SpanContext | None:
    """Return the context of the span's parent."""
    if span.parent_id is None:
        return None
    flags = _SAMPLED if span.sampled else _NOT_SAMPLED
    return SpanContext(int(span.trace_id, 16), int(span.parent_id, 16), span.has_remote_parent, flags)


def _context(span: tracing.SpanContext, *, is_remote: bool = False) -> SpanContext:
    flags = _SAMPLED if span.sampled else _NOT_SAMPLED
    return SpanContext(int(span.trace_id, 16), int(span.span_id, 16), is_remote, flags)


_ANY_SAMPLED = SpanContext(1, 1, False, _SAMPLED)  # the processor only checks whether a span is sampled


_QUEUE_SIZE, _BATCH_SIZE = 2_048, 512  # the SDK's defaults, those of the specification
_WARNING_INTERVAL_SEC = 60.0
_log = logging.getLogger(__name__)


class _ConvertingExporter(SpanExporter):
    """Converts the spans that leave the queue, and counts the results."""

    def __init__(self, exporter: SpanExporter, convert: Conversion, counts: SpanCounts) -> None:
        self._exporter = exporter
        self._convert = convert
        self._counts = counts
        self._lock = threading.Lock()
        self.exported = 0

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        with self._lock:
            self.exported += len(spans)
        result = SpanExportResult.FAILURE
        try:
            result = self._exporter.export(
                [self._convert(each.span) for each in spans if isinstance(each, WaitingSpan)]
            )
        finally:
            self._counts.add("exported" if result is SpanExportResult.SUCCESS else "failed", len(spans))
        return result

    def shutdown(self) -> None:
        self._exporter.shutdown()

    def force_flush(self, timeout_millis: int = 30_000) -> bool:
        return self._exporter.force_flush(timeout_millis)


class SpanPipeline:
    """Pushes Converge's spans in batches, from a thread of the SDK. An exporter of `tracing`.

    At most `queue_size` spans wait for a slow or unreachable collector; further ones are dropped. The sampler is the
    one that `OTEL_TRACES_SAMPLER` names.
    """

    def __init__(
        self,
        endpoint: str | None,
        headers: dict[str, str],
        queue_size: int | None,
        resource: Resource,
        scope: InstrumentationScope,
        counts: SpanCounts,
    ) -> None:
        self._size = positive_number(OTEL_BSP_MAX_QUEUE_SIZE, _QUEUE_SIZE) if queue_size is None else queue_size
        batch = min(positive_number(OTEL_BSP_MAX_EXPORT_BATCH_SIZE, _BATCH_SIZE), self._size)
        self._counts = counts
        self._sampler: Sampler = TracerProvider(resource=resource, shutdown_on_exit=False).sampler
        self._samples_each_span = not isinstance(self._sampler, ParentBased)
        exporter = OTLPSpanExporter(endpoint and f"{endpoint}/v1/traces", headers=headers)
        self._exporter = _ConvertingExporter(exporter, Conversion(resource, scope), counts)
        self._processor = BatchSpanProcessor(self._exporter, self._size, max_export_batch_size=batch)
        self._lock = threading.Lock()
        self._queued = 0
        self._next_warning_at = 0.0

    def samples(self, span: Span) -> bool:
        """Whether to record the trace that `span` starts."""
        return self._is_sampled(span)

    def export(self, span: Span) -> None:
        """Queue `span`, or drop it when the queue is full. Quick; thread-safe."""
        if self._samples_each_span and not self._is_sampled(span):
            return
        with self._lock:
            room = self._size - (self._queued - self._exporter.exported)
            if room > 0:
                self._queued += 1
        if room > 0:
            self._processor.on_end(WaitingSpan(span))
        else:
            self._count_dropped_span()

    def shutdown(self) -> None:
        """Push what is queued and end the thread. See `abort`."""
        self._processor.shutdown()  # type: ignore[no-untyped-call]  # the SDK's method has no annotation

    def abort(self) -> None:
        """Make `shutdown` in another thread return soon: drops what is queued, and does not repeat requests."""
        self._exporter.shutdown()

    def _is_sampled(self, span: Span) -> bool:
        parent = parent_of(span)
        context = None if parent is None else set_span_in_context(NonRecordingSpan(parent))
        result = self._sampler.should_sample(
            context, int(span.trace_id, 16), span.name, KINDS[span.kind], dict(span.attributes), ()
        )
        return result.decision is Decision.RECORD_AND_SAMPLE

    def _count_dropped_span(self) -> None:
        self._counts.add("dropped", 1)
        now = time.monotonic()
        if now >= self._next_warning_at:
            self._next_warning_at = now + _WARNING_INTERVAL_SEC
            dropped = self._counts.snapshot()["spans_dropped"]
            _log.warning("the queue for the collector is full with %d spans; %d dropped so far", self._size, dropped)
