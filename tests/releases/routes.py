"""The HTTP routes of the installed Converge, found by starting its servers and asking them."""

import json
import os
import re
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from tests.releases.interfaces import commands, config_keys

PATHS = ("/", "/health", "/ready", "/metrics", "/openapi.json")
"""What each server is asked for. Add a new route here, unless /openapi.json describes it."""
TOKEN = "a-token-that-is-only-used-in-this-test"
CONFIG = """
store = { use = "sqlite", path = "store.db" }
agents = [{ class = "converge.core.agent:Agent", name = "idle" }]

[http]
listen = "127.0.0.1:0"
"""
SERVERS = {
    "run": ["converge.toml"],
    "hub": ["--port", "0", "--http", "127.0.0.1:0"],
    "dashboard": ["--listen", "127.0.0.1:0"],
}


@contextmanager
def serve(name, folder):
    """Run a command, and yield the port that it prints."""
    command = [sys.executable, "-u", "-m", "converge.cli", name, *SERVERS[name]]
    environment = os.environ | {"API_TOKEN": TOKEN}
    with subprocess.Popen(
        command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            output = ""
            while not (address := re.search(r"http://127\.0\.0\.1:(\d+)", output)):
                line = process.stdout.readline()
                assert line, f"converge {name} exited: {output}"
                output += line
            yield int(address[1])
        finally:
            process.terminate()
            process.communicate()


def routes_at(port):
    for path in PATHS:
        with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("GET", path, headers={"Authorization": f"Bearer {TOKEN}"})
            response = connection.getresponse()
            body = response.read()
        if response.status in (200, 503):  # the latter while it starts
            yield f"GET {path}"
            if path == "/openapi.json":
                yield from described_in(json.loads(body))


def described_in(api):
    for path, methods in api["paths"].items():
        for method, operation in methods.items():
            yield f"{method.upper()} {path}"
            for parameter in operation.get("parameters", ()):
                yield f"{method.upper()} {path} {parameter['in']}:{parameter['name']}"
    for name, schema in api["components"]["schemas"].items():
        for field in schema["properties"]:
            yield f"field {name}.{field}"


def routes():
    token = 'token = { env = "API_TOKEN" }' if "config http.token" in config_keys() else ""
    available = set(commands())
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "converge.toml").write_text(CONFIG + token)
        for name in SERVERS:
            if f"command converge {name}" in available:
                with serve(name, folder) as port:
                    yield from [f"route {name} {route}" for route in routes_at(port)]
