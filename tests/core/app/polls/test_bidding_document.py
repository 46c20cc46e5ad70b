"""The code of docs/reference/auctions.md runs and prints what the page says."""

import re
from pathlib import Path

import pytest

from converge.coordination._polls import auction_record
from converge.coordination.bidding import AuctionType, BiddingProtocol
from converge.coordination.negotiation import NegotiationState

TEXT = (Path(__file__).parents[4] / "docs/reference/auctions.md").read_text("utf-8")


def test_the_code_on_the_page_runs_from_top_to_bottom(capsys: pytest.CaptureFixture[str]) -> None:
    namespace: dict[str, object] = {"__name__": "page"}
    blocks = re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL)
    assert len(blocks) == 1
    for block in blocks:
        exec(compile(block, "docs/reference/auctions.md", "exec", dont_inherit=True), namespace)
    printed = capsys.readouterr().out.splitlines()
    assert printed == re.findall(r"print\(.*\)  # (.*)", TEXT)


def test_each_type_state_and_rule_is_documented() -> None:
    for auction_type in AuctionType:
        assert f"| `{auction_type.name}` |" in TEXT
    for state in NegotiationState:
        assert state.name in TEXT
    for rule in {name for known in auction_record.RULES.values() for name in known} - {"type"}:
        assert f"`{rule}" in BiddingProtocol.__doc__, rule
