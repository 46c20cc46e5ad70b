"""Writes the HTTP API of a run from its OpenAPI description."""

lazy from collections.abc import Iterator

from converge.application._http.task_api import _openapi
from docs.generate.markdown import page, table

_INTRODUCTION = (
    "[Submit tasks over HTTP](http.md) shows how to turn the API on. "
    "Requests need the header `Authorization: Bearer TOKEN`. "
    "The same port serves this description at `/openapi.json`, "
    "and [`/health`, `/ready` and `/metrics`](observability.md)."
)


def _blocks() -> Iterator[str]:
    yield _INTRODUCTION
    api = _openapi()
    for path, methods in api["paths"].items():
        for method, operation in methods.items():
            yield f"## `{method.upper()} {path}`"
            yield f"{operation['summary']}."
            rows = [(f"`{given['name']}`", given["in"], given["description"]) for given in operation["parameters"]]
            if body := operation.get("requestBody"):
                rows.append(("JSON", "body", body["description"]))
            yield table(["parameter", "in", "meaning"], rows)
            responses = [(status, response["description"]) for status, response in operation["responses"].items()]
            yield table(["status", "meaning"], sorted(responses))
    for name, schema in api["components"]["schemas"].items():
        yield f"## The {name} object"
        rows = []
        for key, field in schema["properties"].items():
            kind = field.get("enum") or field.get("type", "any")
            rows.append((f"`{key}`", kind if isinstance(kind, str) else ", ".join(kind), field.get("description", "")))
        yield table(["field", "type", "notes"], rows)


def render() -> str:
    """Return the text of the page."""
    return page("HTTP API", "the OpenAPI description in task_api.py", _blocks())
