"""The marks and helpers of the tests that run two releases on one store. Their fixtures are in conftest.py."""

import json
import time

import pytest

from converge.application import named_store
from tests.releases.deployment import PATIENCE_SEC
from tests.releases.recorded import PREVIOUS_RELEASE, RELEASE_0_5, RELEASE_0_6, RELEASE_0_7, SHUT_OUT_RELEASE

SIDE_BY_SIDE = [
    pytest.mark.soak,
    pytest.mark.timeout(600, func_only=True),  # without the installation
]
beside_the_previous_release = pytest.mark.parametrize("release", [PREVIOUS_RELEASE])
beside_0_7 = pytest.mark.parametrize("release", [RELEASE_0_7])
beside_0_7_and_the_previous_release = pytest.mark.parametrize("release", [RELEASE_0_7, PREVIOUS_RELEASE])
beside_0_6 = pytest.mark.parametrize("release", [RELEASE_0_6])
beside_0_6_and_the_previous_release = pytest.mark.parametrize("release", [RELEASE_0_6, PREVIOUS_RELEASE])
beside_0_5 = pytest.mark.parametrize("release", [RELEASE_0_5])
beside_0_5_and_the_previous_release = pytest.mark.parametrize("release", [RELEASE_0_5, PREVIOUS_RELEASE])
beside_0_4 = pytest.mark.parametrize("release", [SHUT_OUT_RELEASE])

RESULT = f"from jobs import *\nprint({{}}.handle({{!r}}).result({PATIENCE_SEC}))"


def output_of(done):
    assert done.returncode == 0, done.stdout
    return done.stdout


def stored(address, prefix):
    """The records with this prefix, by key."""
    with named_store(address).open(create=False, read_only=True) as store:
        return {key: store.get(key) for key in store.list(prefix)}


def format_of(address):
    return stored(address, "converge:format")["converge:format"]["format"]


def effects_in(file):
    """Each effect, with the side whose worker has had it."""
    return [tuple(json.loads(line)) for line in file.read_text("utf-8").splitlines()]


def lines_of(file):
    return file.read_text("utf-8").split() if file.exists() else []


def wait_for_lines(file, count):
    deadline = time.monotonic() + PATIENCE_SEC
    while len(lines_of(file)) < count:
        assert time.monotonic() < deadline, lines_of(file)
        time.sleep(0.1)


def result_of(side, agent, task_id):
    return output_of(side.run("-c", RESULT.format(agent, task_id))).strip()


def wait_until_why_says(side, task_id, text):
    deadline = time.monotonic() + PATIENCE_SEC  # it may take a heartbeat
    while text not in (reason := side.converge("why", task_id).stdout):
        assert time.monotonic() < deadline, reason
        time.sleep(1)


def assert_refuses_the_store(side):
    refused = side.converge("run", "jobs.py")
    assert refused.returncode == 1, refused.stdout
    assert "records format" in refused.stdout


def closed_ids_by_the_doctor(side):
    findings = json.loads(side.converge("doctor", "--json").stdout)
    waits = [found for found in findings if "a rollback to 0.7 has to wait" in found["text"]]
    return [task_id for found in waits for task_id in found["task_ids"]]
