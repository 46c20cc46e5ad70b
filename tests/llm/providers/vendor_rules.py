"""What each server demands of the tools in a request, from the errors that it is known to send."""

import json
import re

import jsonschema
import referencing
from referencing.jsonschema import DRAFT202012

_META = jsonschema.Draft202012Validator(jsonschema.Draft202012Validator.META_SCHEMA)


def parameters_in(body):
    """The schema of each tool, in any of the APIs."""
    tools = [each.get("function", each) for each in body.get("tools", ())]
    return [each.get("input_schema", each.get("parameters")) for each in tools]


def parts(schema):
    yield schema
    for part in DRAFT202012.subresources_of(schema):
        yield from parts(part)


def objection(server, schema):
    """Why `server` would reject a tool with these parameters, or None."""
    json.dumps(schema, allow_nan=False, ensure_ascii=False).encode()
    if not _META.is_valid(schema):
        return "JSON schema is invalid. It must match JSON Schema draft 2020-12"
    if schema.get("type") != "object" or schema.keys() & {"oneOf", "anyOf", "allOf", "enum", "not"}:
        return "schema must have type 'object' and not have 'oneOf'/'anyOf'/'allOf'/'enum'/'not' at the top level"
    if "properties" not in schema:
        return "object schema missing properties"
    if server == "anthropic" and not all(re.fullmatch(r"[a-zA-Z0-9_.-]{1,64}", key) for key in schema["properties"]):
        return "Property keys should match pattern"
    resolver = referencing.Registry().resolver_with_root(DRAFT202012.create_resource(schema))
    for part in parts(schema):
        if isinstance(part, dict):
            if "$ref" in part:
                resolver.lookup(part["$ref"])
            if "array" in part.get("type", ()) and not isinstance(part.get("items"), dict):
                return "array schema missing items"
            if server == "llama.cpp" and (problem := _without_a_grammar(part)):
                return problem
    return None


def _without_a_grammar(part):
    if not re.fullmatch(r"\^.*\$", part.get("pattern", "^$")):
        return "JSON schema conversion failed:\nPattern must start with '^' and end with '$'"
    if max(part.get("maxLength", 0), part.get("maxItems", 0)) >= 2000:
        return "Failed to initialize samplers: failed to parse grammar"
    if part == {}:  # accepted, but the model can then write only an object
        return "an empty schema"
    return None
