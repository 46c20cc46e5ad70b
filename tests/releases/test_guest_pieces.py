"""`--max-bytes` waits for the gateways of 0.4, and the guests of 0.4 get whole values. 0.5 has pieces too."""

import asyncio
import json

import pytest

from converge.app import App
from converge.guests import guest
from tests.releases import guest_parties
from tests.releases.deployment import PATIENCE_SEC
from tests.releases.guest_parties import free_port, stop
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_0_4, beside_the_previous_release, format_of

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("kind", ["sqlite"])]

FARM = """
from converge.app import App

app = App()

@app.task
def render(scene: str, size: int = 1) -> str:
    return str(len(scene)) * size
"""


@beside_0_4
async def test_large_values_begin_when_the_gateway_is_upgraded(sides, address, monkeypatch):
    monkeypatch.setattr(guest_parties, "FARM", FARM)
    port = free_port()
    new = sides["new"]
    gateway = sides["old"].serve(port)
    new.join("new", new.invite("new"))
    inputs = json.dumps({"scene": "a", "size": 2_000_000})
    assert "--max-bytes" in new.converge("submit", "render", inputs, "--wait").stdout
    assert "runs Converge 0.4" in new.converge("guests", "renew", "new", "--max-bytes", "5MB").stdout

    stop(gateway)
    new.serve(port)
    sides["old"].join("old", new.invite("old"))
    async with App(address) as app, asyncio.timeout(PATIENCE_SEC):
        for name, size in (("old", 1), ("new", 300_000)):
            new.output_of("guests", "renew", name, "--max-bytes", "5MB")
            handle = guest(name, app).submit("render", scene="a" * 2_000_000, size=size)
            assert await handle == "2000000" * size
    new.output_of("store", "check")


@beside_the_previous_release
async def test_large_values_begin_beside_a_gateway_of_the_previous_release(sides, address, monkeypatch):
    monkeypatch.setattr(guest_parties, "FARM", FARM)
    new = sides["new"]
    sides["old"].serve(free_port())
    new.join("farm", new.invite("farm"))
    new.output_of("guests", "renew", "farm", "--max-bytes", "5MB")
    assert format_of(address) == 4
    async with App(address) as app, asyncio.timeout(PATIENCE_SEC):
        assert await guest("farm", app).submit("render", scene="a" * 2_000_000, size=300_000) == "2000000" * 300_000
    sides["old"].output_of("store", "check")
