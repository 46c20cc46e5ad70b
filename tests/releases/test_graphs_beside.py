"""Each release goes on with a graph's session that the other has stored, although 0.6 does not fold its writes."""

import json

import pytest

from converge.core.plain import pack
from tests.releases.recorded import RELEASE_0_6
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_0_6_and_the_previous_release, output_of, stored

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("kind", ["sqlite"])]

PAGE_BYTES = 50_000
TURNS = f"""
import json, sys
from typing import Annotated, TypedDict
from langgraph.channels import DeltaChannel
from langgraph.graph import START, StateGraph
from converge.app import App

def merge(files, writes):
    return {{name: text for write in (files, *writes) for name, text in write.items()}}

class Desk(TypedDict):
    word: str
    files: Annotated[dict, DeltaChannel(merge)]
    words: Annotated[list, DeltaChannel(lambda old, writes: sum(writes, old), snapshot_frequency=5)]

def rewrite(state):
    word = state["word"]
    return {{"files": {{"draft": word * {PAGE_BYTES}, word: "seen"}}, "words": [word]}}

app = App()
ann = app.add("desk", StateGraph(Desk).add_node(rewrite).add_edge(START, "rewrite").compile()).options(session="ann")

async def main():
    for word in sys.argv[1]:
        state = await ann.ask(word)
    print(json.dumps(["".join(state["words"]), "".join(sorted(state["files"].keys() - {{"draft"}}))]))

app.run(main())
"""


def words_after(side, words):
    """Give each letter of `words` as a turn, and return the letters that the two channels then hold."""
    return json.loads(output_of(side.run("-c", TURNS, words)).splitlines()[-1])


def stored_pages(address):
    (session,) = stored(address, "agent-session:").values()
    return len(pack(session["state"])) // PAGE_BYTES


@beside_0_6_and_the_previous_release
def test_each_release_continues_a_session_with_delta_channels(release, old, new, address):
    old_pages = 3 if release == RELEASE_0_6 else 1
    assert (words_after(old, "abc"), stored_pages(address)) == (["abc", "abc"], old_pages)
    assert (words_after(new, "d"), stored_pages(address)) == (["abcd", "abcd"], 1)
    # These turns take a snapshot of `words`.
    assert (words_after(old, "ef"), stored_pages(address)) == (["abcdef", "abcdef"], old_pages)
    assert (words_after(new, "gh"), stored_pages(address)) == (["abcdefgh", "abcdefgh"], 1)
    output_of(old.converge("store", "check"))
