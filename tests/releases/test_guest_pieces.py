"""`--max-bytes` waits for the gateways of the previous release, and that release's guests get whole values."""

import asyncio
import json

from converge.app import App
from converge.guests import guest
from tests.releases import test_guests_beside
from tests.releases.test_guests_beside import PATIENCE_SEC, free_port, stop

pytestmark = test_guests_beside.pytestmark
address = test_guests_beside.address
sides = test_guests_beside.sides

FARM = """
from converge.app import App

app = App()

@app.task
def render(scene: str, size: int = 1) -> str:
    return str(len(scene)) * size
"""


async def test_large_values_begin_when_the_gateway_is_upgraded(sides, address, monkeypatch):
    monkeypatch.setattr(test_guests_beside, "FARM", FARM)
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
