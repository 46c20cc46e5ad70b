"""Traces and metrics through OpenTelemetry, pushed to an OTLP collector over HTTP."""

from converge.extensions.otel._plugin import OpenTelemetry, OpenTelemetryOptions

__all__ = ["OpenTelemetry", "OpenTelemetryOptions"]
