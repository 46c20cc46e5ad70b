"""In Python 3.11, `ast.parse` raises `SystemError` if other code parses at the same time."""

import ast

import pytest

from converge._features.durable.identity import syntax
from converge.extensions.llm._function_digest.digest import function_digest


def greeting(name):
    return f"Hello, {name}"


@pytest.fixture
def disturb_next_parses(monkeypatch):
    real_parse = ast.parse
    failures = []

    def parse(*arguments, **options):
        if failures:
            raise failures.pop()
        return real_parse(*arguments, **options)

    monkeypatch.setattr(ast, "parse", parse)
    return lambda: failures.extend([SystemError("AST constructor recursion depth mismatch")] * 3)


def test_the_source_of_a_workflow_is_parsed_again(disturb_next_parses):
    disturb_next_parses()
    assert ast.unparse(syntax.parse(b"price = 30")) == "price = 30"


def test_the_digest_of_a_hook_stays_the_same(disturb_next_parses):
    disturb_next_parses()
    disturbed = function_digest(greeting)
    assert disturbed is not None
    assert disturbed == function_digest(greeting)
