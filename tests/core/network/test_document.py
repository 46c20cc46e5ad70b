import re
import subprocess
import sys
from pathlib import Path
lazy import inspect

import pytest

lazy from converge.core._keys.names import RETIRED, REVOKED
lazy from converge.network.replay_window import ReplayWindow
lazy from converge.network.transport.base import Transport

DOCS = Path(__file__).parents[3] / "docs/reference"


@pytest.mark.parametrize(
    ("page", "printed"),
    [
        ("discovery.md", ["['reviewer']\n"]),
    ],
)
def test_each_example_of_the_page_runs(page: str, printed: list[str]) -> None:
    found = re.findall(r"```python\n(.*?)```", (DOCS / page).read_text("utf-8"), re.DOTALL)
    for code, expected in zip(found, printed, strict=True):
        done = subprocess.run(
            [sys.executable, "-W", "error", "-c", code], capture_output=True, text=True, check=True, timeout=60
        )
        assert done.stdout == expected


def test_every_refusal_that_can_be_counted_is_listed_in_the_reference() -> None:
    code = inspect.getsource(Transport) + inspect.getsource(ReplayWindow)
    reasons = set(re.findall(r'return "(\w+)"', code)) | {"malformed", RETIRED, REVOKED}
    page = (DOCS / "api/converge.network.transport.base.md").read_text("utf-8")
    assert reasons == set(re.findall(r"`refused_(\w+)`", page))
