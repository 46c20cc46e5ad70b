"""A caller gets all that a tool says, and nothing twice."""

import pytest
from mcp_types import CallToolResult, TextContent

from converge.extensions.mcp import MCPToolError
from converge.extensions.mcp._messages import value_of

pytestmark = pytest.mark.quick

ORDER = {"id": "A-7", "total": 4.0, "lines": [{"item": "tea", "count": 2}], "note": None}


def result(data, *texts, is_error=False):
    content = [TextContent(type="text", text=text) for text in texts]
    return CallToolResult(content=content, structured_content=data, is_error=is_error)


@pytest.mark.parametrize(
    "texts",
    [
        [],
        [""],
        ['{"note": null, "lines": [{"count": 2, "item": "tea"}], "total": 4, "id": "A-7"}'],
        ['{\n  "item": "tea",\n  "count": 2\n}', "2", "4", "A-7\n", '"tea"'],
    ],
)
def test_texts_that_repeat_the_data_or_its_parts_are_left_out(texts):
    assert value_of(result(ORDER, *texts)) == ORDER


@pytest.mark.parametrize("text", ["Never refund it.", "A-7 is late", "3", '{"id": "A-7", "is_late": true}', "[["])
def test_a_text_that_says_more_comes_beside_the_data(text):
    assert value_of(result(ORDER, "tea", text)) == {"structured": ORDER, "content": ["tea", text]}


def test_an_error_without_a_text_shows_its_data():
    with pytest.raises(MCPToolError, match="out of stock"):
        value_of(result({"reason": "out of stock"}, is_error=True))
