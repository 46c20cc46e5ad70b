"""The schema that a vendor enforces allows every value of the user's type."""

import json
import re
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Literal, NotRequired, TypedDict

import jsonschema
import pydantic

from converge.app import App
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.testing.llm import Answer
from tests.llm.providers.calling import HELLO
from tests.llm.providers.raw_replies import APIS, response, serving


@dataclass
class Node:
    type: Literal["object", "leaf"]
    properties: list[Node] = field(default_factory=list)


class Row(TypedDict):
    note: NotRequired[str]


class Open(pydantic.BaseModel, extra="allow"):
    name: str


class Event(pydantic.BaseModel):
    at: datetime


NAMED = {"type": "object", "properties": {"a": {"type": "integer"}}}
VALUES = [
    (dict[str, float], {"a": 1.5}),
    (list[dict[str, int]], [{"a": 1}]),
    (dict[str, Any], {"a": [None]}),
    (list[Any], [1, "a"]),
    (tuple[int, str], [1, "a"]),
    (Node, {"type": "object", "properties": [{"type": "leaf", "properties": []}]}),
    (Row, {}),
    (Open, {"name": "a", "more": 1}),
    (Event, {"at": "2031-05-04T10:00:00"}),
    (datetime, "2031-05-04T10:00:00"),
    (time, "10:00:00"),
    (date, "2031-05-04"),
    (timedelta, "-PT1.5S"),
    (Decimal, "1.50"),
    (int | list[str], ["a"]),
    ({"type": "object", "properties": {}}, {"a": 1}),
    (NAMED | {"required": ["b"]}, {"a": 1, "b": 2}),
    ({"allOf": [NAMED, {"type": "object", "properties": {"b": {"type": "integer"}}}]}, {"a": 1, "b": 2}),
]


def enforced(body):
    """The schema in a request, if the vendor is asked to enforce one."""
    form = body.get("output_config", body.get("text", {})).get("format")
    form = form or body.get("response_format", {}).get("json_schema", {})
    return form.get("schema") if form.get("strict", True) else None


async def asked_schemas():
    """What an agent asks for, with and without native calls, and a reply that it must allow."""
    app, model, asked = App("memory"), ScriptedProvider(lambda _: said), []
    desks = [app.add(f"desk{n}", LLMAgent, model, result=kind) for n, (kind, _) in enumerate(VALUES)]
    async with app.workers():
        for desk, (_, value) in zip(desks, VALUES, strict=True):
            said = json.dumps({"result": value})
            await desk.ask("Well?")
            asked.append((model.asked[-1].schema, {"result": value}))
    return asked


async def test_no_vendor_gets_a_schema_that_excludes_a_value():
    either = {"type": "object", "anyOf": [NAMED | {"additionalProperties": False}]}  # as without native calls
    cases = [*await asked_schemas(), (either, {"a": 1})]
    for api in APIS:
        async with serving(api) as (server, provider):
            for schema, _ in cases:
                server.will(response(False) if api == "responses" else Answer("{}"))
                await provider.complete([HELLO], schema=schema)
        sent = [(enforced(seen.body), value) for seen, (_, value) in zip(server.seen, cases, strict=True)]
        assert any(schema for schema, _ in sent)
        for schema, value in sent:
            assert not re.search('"format": "(date-time|time|duration)"', json.dumps(schema)), "RFC 3339 is narrower"
            jsonschema.validate(value, schema or {})
