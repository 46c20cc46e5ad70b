"""Gunicorn imports the application, forks, and only then lets gevent patch."""

import itertools
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

import pytest

WAYS = ["result", "stream", "stored", "awaited"]
SERVERS = [("gevent", "worker"), ("gevent", "first"), ("gevent", "last"), ("gthread", "never"), ("sync", "never")]


@pytest.mark.soak
@pytest.mark.parametrize("early", ["", "used"], ids=["unused", "used"])
@pytest.mark.parametrize(("worker", "patch"), SERVERS)
def test_a_preloaded_application_answers_concurrent_requests(programs, store_name, worker, patch, early):
    shutil.copy(Path(__file__).with_name("served.py"), programs.folder)
    programs.environ |= {"CONVERGE_STORE": store_name, "PATCH": "never", "EARLY": ""}
    programs.start("converge.cli", "run", "served.py")
    programs.environ |= {"PATCH": patch, "EARLY": early}
    threads = 8 if worker == "gthread" else 1
    url = programs.gunicorn(
        "--preload", "--workers=2", f"--worker-class={worker}", f"--threads={threads}", "served:web"
    )

    def get(how, n):
        with urlopen(f"{url}/{how}/{n}", timeout=20) as answer:
            return int(answer.read())

    with ThreadPoolExecutor(32) as clients:
        assert [*clients.map(get, itertools.cycle(WAYS), range(64))] == [*range(0, 128, 2)]
    programs.close()
    assert "Traceback" not in programs.log.read_text()
