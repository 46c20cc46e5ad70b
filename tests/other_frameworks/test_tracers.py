"""Races and each kind of agent under the real `ddtrace-run`, `opentelemetry-instrument` and Sentry.

Each has its default integrations, and sends only to a collector on loopback.
"""

import gzip
import json
import os
import socket
import subprocess
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.other_frameworks.traced_program import KINDS, SEEDS

ENVIRONMENTS = os.environ.get("FRAMEWORK_ENVIRONMENTS")
ROOT = Path(__file__).parents[2]
QUIET = {"OPENAI_AGENTS_DISABLE_TRACING": "1", "LANGSMITH_TRACING": "false", "PYDANTIC_AI_NO_VERSION_CHECK": "1"}

pytestmark = [
    pytest.mark.soak,
    pytest.mark.timeout(1_200),
    pytest.mark.skipif(ENVIRONMENTS is None, reason="run `make frameworks`"),
    pytest.mark.parametrize("tracer", ["datadog", "opentelemetry", "sentry"]),
]


class Collect(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with suppress(gzip.BadGzipFile):
            body = gzip.decompress(body)
        self.server.bodies.append(body)
        self.send_response(200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"{}")

    do_GET = do_PUT = do_POST  # noqa: N815  # as the base class names them

    def log_message(self, *_):
        pass


@pytest.fixture
def collector():
    with ThreadingHTTPServer(("127.0.0.1", 0), Collect) as server, socket.socket(type=socket.SOCK_DGRAM) as metrics:
        server.bodies = []
        metrics.bind(("127.0.0.1", 0))
        server.metrics_port = metrics.getsockname()[1]
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def launch(tracer, collector):
    """Return the command that starts a program under `tracer`, and its variables."""
    address = f"127.0.0.1:{collector.server_port}"
    if tracer == "datadog":
        switched_off = ("INSTRUMENTATION_TELEMETRY", "REMOTE_CONFIGURATION", "CRASHTRACKING")
        variables = {f"DD_{name}_ENABLED": "false" for name in switched_off}
        variables["DD_TRACE_AGENT_URL"] = f"http://{address}"
        variables["DD_DOGSTATSD_URL"] = f"udp://127.0.0.1:{collector.metrics_port}"
        return ["ddtrace-run"], variables
    if tracer == "opentelemetry":
        variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{address}", "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf"}
        return ["opentelemetry-instrument"], variables
    return [], {"SENTRY_DSN": f"http://key@{address}/1"}


def run(part, tracer, collector, folder):
    launcher, variables = launch(tracer, collector)
    programs = Path(ENVIRONMENTS, "tracers/bin").absolute()
    variables |= {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
    command = [*launcher, "python", "-m", "tests.other_frameworks.traced_program", part]
    done = subprocess.run(
        command, cwd=folder, env=os.environ | QUIET | variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr[-5_000:]
    assert any(b"a-traced-program" in body for body in collector.bodies), "the tracer has sent nothing"
    return json.loads(done.stdout.splitlines()[-1])


def test_random_races_have_the_effects_of_their_path(tracer, collector, tmp_path):
    assert run("races", tracer, collector, tmp_path) == ["right"] * SEEDS


def test_each_kind_of_agent_does_its_task(tracer, collector, tmp_path):
    expected = dict.fromkeys(KINDS, "Done.") | {"worker": "shipped", "workflow": ["shipped", "shipped"]}
    assert run("agents", tracer, collector, tmp_path) == expected | {"shipped": [7] * (len(KINDS) + 2)}
