"""Each kind of agent works under Sentry as the guide sets it up, and Sentry hears of its failures."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("under_sentry.py")
SECRETS = {"CARD": "4111-2222-3333-4444", "API_KEY": "7c1e99aa"}
KINDS = ["openai", "anthropic", "pydantic-ai", "openai-agents", "langgraph"]

pytestmark = pytest.mark.timeout(300)  # the program imports all three frameworks


@pytest.fixture(scope="module")
def report(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sentry")
    environment = os.environ | SECRETS | {"PYTHONPATH": str(Path(__file__).parents[2]), "SENTRY_DSN": ""}
    command = [sys.executable, PROGRAM]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads((folder / "report").read_text())


def last_exception(event):
    error = event["exception"]["values"][-1]
    return error["type"], error["value"], error["stacktrace"]["frames"][-1]["function"]


def users_of(scenario):
    return [event.get("user", {}).get("id") for event in scenario["events"]]


@pytest.mark.parametrize("kind", KINDS)
def test_a_tool_runs_once_and_only_after_its_approval(report, kind):
    assert report[f"{kind} ships"] == {"outcome": "Done.", "ran": [7], "events": []}
    assert report[f"{kind} refunds"] == {"outcome": "Done.", "ran": ["asked", 7], "events": []}


def test_the_hooks_of_an_agent_of_the_sdk_are_called(report):
    assert report["hooks"] == {"outcome": "Done.", "ran": ["hook", 7], "events": []}


def test_the_tool_of_an_mcp_server_answers(report):
    assert report["mcp"] == {"outcome": "Done.", "ran": [], "events": [], "told": "cart: tea"}


@pytest.mark.parametrize(
    ("kind", "function"),
    [
        *((kind, "price") for kind in KINDS),
        ("worker", "price"),
        ("process", "price_in_process"),
        ("plain task", "plain_bug"),
    ],
)
def test_a_bug_reaches_sentry_once_with_its_stack_and_its_user(report, kind, function):
    events = report[f"{kind} has a bug"]["events"]
    # Sentry's integrations for two of the frameworks send events of their own.
    (ours,) = [
        event for event in events if event["exception"]["values"][-1]["mechanism"]["type"] in ("generic", "logging")
    ]
    assert last_exception(ours) == ("KeyError", "'price'", function)
    assert ours["user"] == {"id": "ann"}


@pytest.mark.parametrize(
    "name", ["on purpose", "openai gets invalid arguments", "openai-agents gets invalid arguments"]
)
def test_an_error_that_is_meant_for_the_model_is_no_event(report, name):
    assert report[name] == {"outcome": "Done.", "ran": [], "events": []}


def test_the_event_of_a_bug_in_a_tool_has_no_hidden_input_and_no_secret_of_a_url(report):
    (event,) = report["secrets"]["events"]
    assert last_exception(event) == ("ValueError", "<hidden> is blocked at https://bank.example/pay?api_key=***", "pay")
    assert not any(secret in json.dumps(event) for secret in SECRETS.values())


def test_the_events_of_sentrys_own_integration_have_no_hidden_input_either(report):
    events = report["secrets in the SDK"]["events"]
    assert "openai_agents" in {event["exception"]["values"][-1]["mechanism"]["type"] for event in events}
    assert SECRETS["CARD"] not in json.dumps(events)
    assert all("<hidden> is blocked" in json.dumps(event) for event in events)


@pytest.mark.parametrize(
    ("name", "reason", "user"),
    [
        ("timeout", "timed out", "ann"),
        ("timeout after set_user", "timed out", "bob"),
        ("timeout without a user", "timed out", None),
        ("crash", "exit code 3", "ann"),
        ("lost worker", "lease expired", "ann"),
    ],
)
def test_a_timeout_or_a_crash_names_its_user(report, name, reason, user):
    assert reason in report[name]["outcome"]
    assert users_of(report[name]) == [user]
