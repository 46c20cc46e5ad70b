"""One tool's schema never fails an agent's other work."""

import copy
import json
import math
import random
from typing import Any

import jsonschema
import pytest

from converge.app import App
from converge.core.tools import tool
from converge.extensions.llm import LLMAgent, Rejected, ScriptedProvider, ToolSpec
from converge.testing.llm import Answer
from tests.llm.agent.conftest import Model, calls
from tests.llm.providers.calling import HELLO, asking
from tests.llm.providers.raw_replies import APIS, refusal, response, serving
from tests.llm.providers.vendor_rules import objection, parameters_in
from tests.thorough import examples

LEAVES = [
    ({}, 1),
    (True, [None]),
    ({"type": "string", "pattern": r"\S", "maxLength": 65536}, "a"),
    ({"type": ["integer", "null"], "exclusiveMinimum": 0}, None),
    ({"type": "array"}, [1, "a"]),
    ({"type": "object"}, {"a": 1}),
    ({"type": "object", "patternProperties": {"^x": {"type": "array"}}, "additionalProperties": False}, {"x1": []}),
    ({"enum": [{"type": "array"}, 2]}, {"type": "array"}),
    ({"not": {"type": "string"}}, 1.5),
    ({"$ref": "#/$defs/Row"}, [[]]),
    ({"$ref": "#/definitions/Id"}, 7),
]
DEFINITIONS = {
    "$defs": {"Row": {"type": "array", "items": {"$ref": "#/$defs/Row"}}},
    "definitions": {"Id": {"type": "integer"}},
}
NAMES = ["a", "type", "items", "properties", "$ref", "$filter", "ids[]", "größe", "x" * 70]
MISTAKES = [
    None,
    True,
    False,
    -1,
    1.5,
    math.inf,
    "",
    "int",
    "\ud800",
    [],
    [1],
    ["a", "a"],
    {},
    {"a": 1},
    [{}],
    "#",
    "#/a",
]
KEYWORDS = [*jsonschema.Draft202012Validator.VALIDATORS, "$defs", "default", "description", "dependencies", "$schema"]


def value_schema(chance, depth):
    """A random valid schema, and a value that matches it."""
    kind = chance.choice(["leaf", "leaf", "record", "list", "tuple", "anyOf"]) if depth else "leaf"
    if kind == "leaf":
        return copy.deepcopy(chance.choice(LEAVES))
    if kind == "record":
        return record(chance, depth - 1, NAMES)
    (first, value), (second, other) = value_schema(chance, depth - 1), value_schema(chance, depth - 1)
    if kind == "tuple":
        end = chance.choice([{"items": False}, {"maxItems": 2}, {}])
        return {"type": "array", "prefixItems": [first, second], **end}, [value, other]
    return ({"type": "array", "items": first}, [value]) if kind == "list" else ({"anyOf": [first, second]}, other)


def record(chance, depth, names):
    fields = {name: value_schema(chance, depth) for name in chance.sample(names, chance.randint(0, 3))}
    schema = {"type": "object", "properties": {name: part for name, (part, _) in fields.items()}, "required": [*fields]}
    return schema, {name: value for name, (_, value) in fields.items()}


def parameters(chance):
    """Like `value_schema`, for the arguments of a tool."""
    kind = chance.choice(["record", "$ref", "anyOf", "oneOf", "allOf", "not", "recursive"])
    (schema, value), (other, more) = record(chance, 2, NAMES[:6]), record(chance, 2, NAMES[6:])
    definitions = copy.deepcopy(DEFINITIONS)
    if kind == "$ref":
        definitions["$defs"]["Top"], schema = schema, {"$ref": "#/$defs/Top"}
    elif kind in ("anyOf", "oneOf"):
        for number, option in enumerate((schema, other)):
            option["properties"]["op"] = {"const": number}
        schema, value = {kind: [schema, other]}, more | {"op": 1}
    elif kind == "allOf":
        schema, value = schema | {"allOf": [other]}, value | more
    elif kind == "not":
        schema["not"] = {"required": ["never"]}
    elif kind == "recursive":
        schema["properties"] |= {"next": {"$ref": "#"}, "$n": {"type": "integer"}, "m": {"$ref": "#/properties/$n"}}
        value = value | {"next": dict(value), "m": 1}
    return schema | definitions, value


def damaged(chance, schema):
    places, found = [schema := copy.deepcopy(schema)], []
    while places:
        place = places.pop()
        found += [place] if isinstance(place, dict) else []
        places += [
            each for each in (place.values() if isinstance(place, dict) else place) if type(each) in (dict, list)
        ]
    for place in chance.choices(found, k=3):
        place[chance.choice(KEYWORDS)] = copy.deepcopy(chance.choice(MISTAKES))
    return schema


def specs(schemas):
    return [ToolSpec(f"tool{number}", "", schema) for number, schema in enumerate(schemas)]


@pytest.mark.parametrize("api", APIS)
async def test_any_schema_is_sent_by_the_vendors_rules_and_keeps_its_values(api):
    chance = random.Random(api)
    valid = [parameters(chance) for _ in range(examples(400))]
    given = [schema for schema, _ in valid] + [damaged(chance, schema) for schema, _ in valid]
    before = repr(given)
    async with serving(api) as (server, provider):
        server.will(response(False) if api == "responses" else Answer())
        await provider.complete([HELLO], tools=specs(given))
    sent = parameters_in(server.seen[0].body)
    assert repr(given) == before
    assert [(old, why) for old, new in zip(given, sent, strict=True) if (why := objection(api, new))] == []
    for (old, value), new in zip(valid, sent, strict=False):
        jsonschema.Draft202012Validator(old).validate(value)
        jsonschema.Draft202012Validator(new).validate(value)
        assert all(name in new["properties"] or f'"{name}"' in new["description"] for name in value)


async def test_a_server_without_a_grammar_for_a_constraint_gets_it_as_text(caplog):
    chance = random.Random(1)
    valid = [parameters(chance) for _ in range(examples(400))]
    async with asking("openai") as (server, provider):
        server.will(refusal("Failed to initialize samplers: failed to parse grammar"), Answer(), Answer())
        for _ in range(2):
            await provider.complete([HELLO], tools=specs(schema for schema, _ in valid))
    first, second, later = (parameters_in(seen.body) for seen in server.seen)
    assert any(objection("llama.cpp", schema) for schema in first)
    assert later == second
    for (_, value), schema in zip(valid, second, strict=True):
        assert objection("llama.cpp", schema) is None
        jsonschema.Draft202012Validator(schema).validate(value)
    assert "65536" in json.dumps(second)
    assert caplog.text.count("are sent as text, because of") == 1


async def test_type_hints_and_older_drafts_keep_their_meaning():
    @tool
    def plot(cells: list[Any], point: tuple[int, str], limit: float = math.inf) -> None:
        """Plot."""

    old = {"n": {"type": "int", "minimum": 0, "exclusiveMinimum": True, "required": True, "nullable": True}}
    old["pair"] = {"type": "array", "items": [{"type": "string"}], "additionalItems": False}
    async with asking("openai") as (server, provider):
        server.will(Answer())
        await provider.complete([HELLO], tools=specs([plot.parameters, {"properties": old}]))
    typed, translated = sent = parameters_in(server.seen[0].body)
    assert [objection("llama.cpp", schema) for schema in sent] == [None, None]
    points = [1, "a"], ["a", 1], [1, "a", 1]
    is_valid = jsonschema.Draft202012Validator(typed).is_valid
    assert [is_valid({"cells": [1], "point": point}) for point in points] == [True, False, False]
    values = {"n": 1, "pair": ["a"]}, {"n": None}, {"n": 0}, {}, {"n": 1, "pair": ["a", "b"]}
    assert [*map(jsonschema.Draft202012Validator(translated).is_valid, values)] == [True, True, False, False, False]


WORD = {"type": "object", "properties": {"word": {"type": "string", "pattern": "a"}}}


@pytest.mark.parametrize(
    ("vendor", "text", "others_change"),
    [
        ("openai", "Invalid schema for function 'tool1': a new rule", False),
        ("anthropic", "tools.1.custom.input_schema: a new rule", False),
        ("mistral", "Invalid tool schema: a new rule", True),
    ],
)
async def test_a_rule_that_is_not_known_costs_only_the_schema(vendor, text, others_change):
    async with asking(vendor) as (server, provider):
        server.will(*[refusal(text)] * 3)
        with pytest.raises(Rejected, match="a new rule"):
            await provider.complete([HELLO], tools=specs([WORD, WORD]))
        server.will(refusal(text), refusal(text), Answer("Done."))
        assert (await provider.complete([HELLO], tools=specs([WORD, WORD]))).text == "Done."
    *_, again, _, (other, named) = (parameters_in(seen.body) for seen in server.seen)
    assert again == [WORD, WORD], "changes that did not help are not kept"
    assert (named["properties"], other != WORD) == ({}, others_change)
    assert '"word"' in named["description"]


class Attach:
    name = "attach"

    def __init__(self):
        self.parameters = WORD | {"anyOf": [{"required": ["word"]}, {"required": ["url"]}]}
        self.calls = []

    async def run(self, params):
        self.calls.append(params)


@pytest.mark.parametrize("native", [True, False])
async def test_arguments_are_checked_against_the_original(native):
    given = [{}, {"word": "b"}, {"word": "a"}]
    texts = [json.dumps({"name": "attach", "arguments": each}) for each in given]
    model = Model(*([calls(("attach", each)) for each in given] if native else texts), "Done.")
    app, attach = App("memory"), Attach()
    desk = app.add("desk", LLMAgent, model, tools=[attach], native_calls=native)
    async with app.workers():
        assert await desk.ask("Attach it.") == "Done."
    assert attach.calls == [{"word": "a"}]
    assert "'b' does not match 'a' - at `$.word`" in model.shown[2][-1].content


async def test_a_resumed_task_reads_its_calls_by_the_schema_of_their_time():
    def deploy(_):
        attach.parameters = changed.parameters = {"type": "object", "maxProperties": 0}
        registry = agents[0].context.tools
        registry.unregister("attach")
        registry.register(changed)
        return '{"name": "attach", "arguments": '

    class Kept(LLMAgent):
        def on_start(self):
            agents.append(self)

    model = Model(calls(("attach", {})), calls(("attach", {"word": "a"})), deploy, "Done.")
    app, attach, changed, agents = App("memory"), Attach(), Attach(), []
    desk = app.add("desk", Kept, model, tools=[attach], corrections=0)
    async with app.workers():
        assert await desk.options(retries=1).ask("Attach it.") == "Done."
    assert (attach.calls, changed.calls) == ([{"word": "a"}], [])
    assert model.shown[3] == model.shown[2]


async def test_tools_keep_their_own_definitions_in_one_schema():
    tools = [Attach(), Attach()]
    for each, kind in zip(tools, ("string", "integer"), strict=True):
        each.name = kind
        properties = {"id": {"$ref": "#/$defs/Id"}, "next": {"$ref": "#"}}
        each.parameters = {"type": "object", "properties": properties, "$defs": {"Id": {"type": kind}}}
    app, model = App("memory"), ScriptedProvider(["Done."])
    desk = app.add("desk", LLMAgent, model, tools=tools, native_calls=False)
    async with app.workers():
        await desk.ask("Well?")
    is_valid = jsonschema.Draft202012Validator(model.asked[0].schema).is_valid
    replies = [{"name": each.name, "arguments": {"next": {"id": value}}} for each in tools for value in ("a", 1)]
    assert [*map(is_valid, replies)] == [True, False, False, True]
