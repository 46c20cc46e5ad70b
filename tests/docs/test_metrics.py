"""docs/reference/metrics.toml lists the same metrics as the code."""

import re
from typing import get_args, get_type_hints

import pytest

from converge.core.agent import Outcome
from converge.extensions.otel._plugin import SpanResult
from converge.network.transport.websocket._command import _GAUGES
from docs.generate.metrics import METRICS
from docs.generate.source import SOURCES

pytestmark = pytest.mark.quick

NOT_METRICS = {
    "api",
    "fields",
    "find_{kind}",
    "guarded",
    "impl",
    "inline",
    "options",
    "outbox",
    "plugin_kind",
    "probe",
    "recording",
    "sandbox",
    "traits",
    "wraps",
}
"""Any other string in the code that starts with `converge_` counts as a metric, unless it names a context variable."""


def source_of(package: str) -> str:
    return "".join(file.read_text() for module, file in SOURCES.items() if module.startswith(package))


def metrics_in_the_code() -> set[str]:
    templates = {
        "agent_llm_{amount}_total": ("requests", "input_tokens", "output_tokens", "money"),
        "decisions_{status}_total": get_args(get_type_hints(Outcome)["status"]),
        "function_{metric}": ("oldest_ready_seconds", "workers", "paused"),
        "function_{metric}_seconds_bucket": ("wait", "run"),
        "function_{metric}_seconds_count": ("wait", "run"),
        "hub_{name}": _GAUGES,
        "llm_{name}_total": re.findall(r'counts\.add\(\s*"(\w+)"', source_of("converge.extensions.llm")),
        "otel_spans_{result}_total": get_args(SpanResult),
        "{part}_events_total": ("transport", "tasks", "pools", "discovery"),
    }
    names = set(re.findall(r'(?<!ContextVar\()"converge_([\w{}.]+)"', source_of("converge"))) - NOT_METRICS
    for template, values in templates.items():
        names.remove(template)
        names.update(re.sub(r"{.*}", value, template) for value in values)
    return {f"converge_{name}" for name in names}


def test_every_metric_is_documented_once() -> None:
    documented = [series.partition("{")[0] for group in METRICS.values() for series in group]
    assert set(documented) == metrics_in_the_code(), "update docs/reference/metrics.toml"
    assert len(documented) == len(set(documented))
