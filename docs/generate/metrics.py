"""Writes the list of metrics from `reference/metrics.toml`."""

import tomllib

from docs.generate.markdown import page, table
from docs.generate.source import REFERENCE

METRICS: dict[str, dict[str, str]] = tomllib.loads((REFERENCE / "metrics.toml").read_text("utf-8"))
_INTRODUCTION = (
    "Labels are in braces. Most counters appear only after their first event. "
    "[Observability](observability.md) shows how to scrape and query the metrics."
)


def render() -> str:
    """Return the text of the page."""
    blocks = [_INTRODUCTION]
    for title, group in METRICS.items():
        rows = []
        for series, description in group.items():
            kind = "counter" if series.partition("{")[0].endswith("_total") else "gauge"
            rows.append((f"`{series}`", kind, description))
        blocks += [f"## {title}", table(["metric", "type", "meaning"], rows)]
    return page("Metrics", "metrics.toml", blocks)
