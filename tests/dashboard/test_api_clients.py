"""The OpenAPI document in the hands of a client generator and of a fuzzer. `make api` installs and runs them."""

import json
import os
import re
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest

from converge.extensions.storage.sqlite import SQLiteStore
from tests.dashboard import scene
from tests.dashboard.office import open_office
from tests.dashboard.test_api import Client

TOOLS = Path(os.environ.get("API_TOOLS", "")).absolute()
PAGE = Path(__file__).parents[2] / "docs/reference/api-server.md"

pytestmark = [pytest.mark.soak, pytest.mark.skipif("API_TOOLS" not in os.environ, reason="run `make api`")]


@pytest.fixture
def store(tmp_path):
    with SQLiteStore(tmp_path / "office.db", "process") as store:
        yield store


@pytest.fixture
def url(store, tmp_path):
    """The URL of a dashboard, whose document is in the file openapi.json."""
    writable = partial(SQLiteStore, tmp_path / "office.db", "process")
    with (
        open_office(store),
        SQLiteStore(tmp_path / "office.db", read_only=True) as reading,
        scene.serving(reading, open_writable=writable, allow_submit=True) as url,
    ):
        (tmp_path / "openapi.json").write_text(json.dumps(Client(url, store)("GET /openapi.json")[1]))
        yield url.rstrip("/")


def run(folder, *command):
    environment = os.environ | {"CONVERGE_DASHBOARD_KEY": scene.KEY}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_generated_typescript_client_submits_waits_cancels_and_approves(url, tmp_path):
    (tmp_path / "node_modules").symlink_to(TOOLS / "node_modules")
    (tmp_path / "package.json").write_text('{"type": "module"}')
    shutil.copy(Path(__file__).with_name("client.ts"), tmp_path)
    [example] = re.findall(r"```typescript\n(.*?)```", PAGE.read_text(), re.DOTALL)
    (tmp_path / "page.ts").write_text(example.replace("http://127.0.0.1:7400", url))
    run(tmp_path, "node_modules/.bin/openapi-typescript", "openapi.json", "-o", "converge.d.ts")
    run(tmp_path, "node_modules/.bin/tsc", "--strict", "--module", "nodenext", "client.ts", "page.ts")
    assert json.loads(run(tmp_path, "node", "client.js", url, scene.KEY)) == [5, "9.50", "cancelled", "paid 40", 1]
    assert run(tmp_path, "node", "page.js") == "5\n"


@pytest.mark.timeout(900)
def test_schemathesis_finds_no_server_error_and_no_response_that_breaks_its_schema(url, store, tmp_path):
    scene.fill(store)
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
    # Most of its tasks never end, so it must not wait for them.
    (tmp_path / "schemathesis.toml").write_text('[parameters]\n"query.wait" = 0.01\n')
    options = f"--checks {checks} --seed 69 --max-examples 50 --generation-database none --url {url}".split()
    report = run(
        tmp_path, TOOLS / "bin/st", "run", "openapi.json", *options, "-H", f"Authorization: Bearer {scene.KEY}"
    )
    assert re.search(r"Tested: 2\d\n", report)
