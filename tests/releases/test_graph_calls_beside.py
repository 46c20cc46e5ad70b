"""Each release resumes a node whose `@task` calls take objects, although 0.7 does not tell those apart."""

import json

import pytest

from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_0_7,
    beside_0_7_and_the_previous_release,
    beside_the_previous_release,
    output_of,
    stored,
)

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("kind", ["sqlite"])]

# One run of the node, up to its interrupt or its end. The arguments are the customers of each round, and an action.
AUDIT = """
import asyncio, json, os, sys
from langgraph.func import entrypoint, task
from langgraph.types import interrupt
from converge.app import App
from converge.coordination.approvals import Approvals

class Customer:
    def __init__(self, name):
        self.name = name

class Client:
    def __init__(self):
        self.process = os.getpid()

@task
async def balance(client, customer):
    return f"{customer.name} by {os.environ['SIDE']}"

@entrypoint()
async def audit(_given):
    client = Client()
    found = {}
    for names in sys.argv[1].split(","):
        for name in names:
            found[name] = await balance(client, Customer(name))
        interrupt("Go on?", response_schema=bool)
    return found

app = App()
auditor = app.add("auditor", audit)

async def main():
    approvals = Approvals(app.tasks.store)
    for request in approvals.waiting():
        approvals.approve(request.id, by="ann")
    handle = await auditor.options(key="audit").submit("Go.").stored()
    if sys.argv[2] == "finish":
        print(json.dumps(await handle))
    else:
        while not approvals.waiting() or app.tasks.get_task(handle.id).assigned_to is not None:
            await asyncio.sleep(0.05)

app.run(main())
"""


def pause(side, rounds):
    output_of(side.run("-c", AUDIT, rounds, "pause"))


def finish(side, rounds):
    return json.loads(output_of(side.run("-c", AUDIT, rounds, "finish")).splitlines()[-1])


@beside_0_7_and_the_previous_release
@pytest.mark.parametrize("first", ["old", "new"])
def test_each_release_resumes_the_calls_of_the_other(old, new, address, first):
    first, second = (old, new) if first == "old" else (new, old)
    pause(first, "ab,cd")
    pause(second, "ab,cd")
    assert "object_digests" in repr(stored(address, ""))
    expected = {name: f"{name} by {side.name}" for side, names in [(first, "ab"), (second, "cd")] for name in names}
    assert finish(first, "ab,cd") == expected
    output_of(old.converge("store", "check"))


@beside_0_7
def test_the_second_digests_outlast_a_run_of_0_7(old, new):
    pause(new, "ab,")
    pause(old, "ab,")
    assert finish(new, "ba,") == {"a": "a by new", "b": "b by new"}


@beside_the_previous_release
@pytest.mark.parametrize("first", ["old", "new"])
def test_each_release_tells_the_calls_of_the_other_apart_in_another_order(old, new, first):
    first, second = (old, new) if first == "old" else (new, old)
    pause(first, "ab,")
    pause(second, "ba,")
    assert finish(second, "ba,") == {name: f"{name} by {first.name}" for name in "ab"}
