"""Contract tests for tools. Subclass `ToolContract` and supply the tool and an example.

```python
class TestWordCount(ToolContract):
    examples = (Example({"text": "a b a"}, {"a": 2, "b": 1}),)
    refused = ({}, {"text": 5})

    @pytest.fixture
    def subject(self):
        return word_count
```
"""

import pytest

pytest.register_assert_rewrite(f"{__name__}._contract")  # so that a failure shows its values

from converge.testing.tool._contract import Example, ToolContract  # noqa: E402  # the rewriting has to come first

__all__ = ["Example", "ToolContract"]
