"""The dashboard without a browser: what it refuses, what its pages hold, and the errors of its command."""

import json
import socket
from collections.abc import Iterator
from contextlib import chdir, closing
from http.client import HTTPConnection
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest
from click.testing import CliRunner

from converge.application._supervisor.dashboard import serve_dashboard
from converge.application.config import Config
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import ClaimTask, InvokeTool
from converge.core.errors import StoreError
from converge.core.message import Message
from converge.core.task import Task
from converge.dashboard._command import _stored_key, dashboard
from converge.dashboard._pages import Pages
from converge.dashboard._replay import REPLAY_KEY, summarize
from converge.dashboard._server import Dashboard
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.runtime.errors import ConfigError
from tests.dashboard.reading import WITH_KEY, ask, text_of
from tests.dashboard.scene import fill, serving


@pytest.fixture(scope="module")
def store() -> MemoryStore:
    fill(store := MemoryStore())
    return store


@pytest.fixture(scope="module")
def address(store: MemoryStore) -> Iterator[str]:
    with serving(store) as url:
        yield urlsplit(url).netloc


@pytest.mark.quick
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 401),
        ({"Authorization": "Bearer ä"}, 401),
        (WITH_KEY | {"Host": "evil.example:7400"}, 421),
        (WITH_KEY | {"Host": "localhost.evil.example"}, 421),
        (WITH_KEY | {"Origin": "http://127.0.0.1:1"}, 403),
        (WITH_KEY | {"Origin": "null"}, 403),
    ],
)
def test_strangers_can_neither_look_nor_act(
    address: str, store: MemoryStore, headers: dict[str, str], status: int
) -> None:
    before = store.changes()
    assert ask(address, "/events/now", headers)[0] == status
    assert ask(address, "/actions", headers, name="cancel", ids=["poster"])[0] == status
    assert store.changes() == before


@pytest.mark.parametrize("host", ["localhost:8000", "[::1]:7400", "[::1]", "dash.example"])
def test_tunnels_and_allowed_proxies_get_through(address: str, host: str) -> None:
    assert ask(address, "/", {"Host": host, "Origin": f"https://{host}"})[0] == 200


@pytest.mark.quick
@pytest.mark.parametrize(
    ("page", "text"),
    [
        ("now", "Nobody offers review. This holds up 2 other tasks."),
        ("tasks?q=smtp", "All 3 Running 0 Waiting 0 Failed 3"),
        ("tasks?pool=editors&status=waiting&start=x", "Waits its turn: editor-1 and editor-2 are busy."),
        ("tasks?start=50", "Newer"),
        ("task?id=book:outline", "Submitted · dave"),
        ("task?id=book:proof", "book:announcewaiting"),
        ("task?id=invoice-9", "clerk needs approval for"),
        ("task", "Task not found"),
        ("agents", "office process 4711"),
        ("approvals", "clerk needs approval for attempt 1 of invoice-9"),
        ("pools", "Which cover? editors blue2 red0 2 of 3 voted."),
        ("messages", "writer1 message Dead letters editor-1 to writer"),
        ("layout", "Page not found"),
    ],
)
def test_a_page_shows_the_store_and_writes_nothing(address: str, store: MemoryStore, page: str, text: str) -> None:
    before = store.changes()
    _, event = ask(address, f"/events/{page}")
    assert text in text_of(json.loads(event.removeprefix("data: "))["html"])
    assert store.changes() == before


def test_a_page_says_when_the_store_is_away_and_recovers(address: str, store: MemoryStore) -> None:
    with closing(HTTPConnection(address)) as connection:
        with patch.object(store, "changes", side_effect=StoreError("connection refused")):
            connection.request("GET", "/events/now", headers=WITH_KEY)
            lines = connection.getresponse()
            assert any(b"may be out of date: connection refused" in line for line in lines)
        assert any(b"need you" in line for line in lines)


def test_an_action_that_comes_too_late_says_so(address: str) -> None:
    late = ask(address, "/actions", name="cancel", ids=["book:outline", "reminder"])
    assert late == (409, "Cancelled 1 of 2: task book:outline has already ended")
    assert ask(address, "/actions", name="release", ids=["summary"], attempt=7)[0] == 409
    assert ask(address, "/actions", name="approve", ids=[""])[0] == 409
    assert ask(address, "/actions", name="forget", ids=[])[0] == 400


def test_nothing_is_cut_or_hidden_silently() -> None:
    tasks = TaskManager()
    Approvals(tasks.store).ask("a", InvokeTool("pay", {"note": "x" * 150_000, "to": "\u202emallory"}))
    parts = tasks.submit_many(Task(str(number)) for number in range(20))
    tasks.submit(Task("\u202e", "x" * 100_007, depends_on=parts))
    pages = Pages(tasks.store)
    approval, task = text_of(pages.render("approvals", {})), text_of(pages.render("task", {"id": "\u202e"}))
    assert "x" * 150_000 in approval
    assert r"\u202emallory" in approval
    assert "\u202e" not in task
    assert "at least 12 more tasks" in task
    assert "7 more characters" in task
    assert str(summarize(Message(payload={"a": "x" * 1_000}), 0)["payload"]).endswith("… (9 more characters)")


def test_the_command_says_what_to_do_when_it_cannot_start(tmp_path: Path) -> None:
    def error(*arguments: str) -> str:
        environment = {"CONVERGE_STORE": f"sqlite:{tmp_path}/a.db", "CONVERGE_DASHBOARD_KEY": "short"}
        result = CliRunner().invoke(dashboard, arguments, env=environment)
        assert result.exit_code
        return result.stderr

    SQLiteStore(tmp_path / "a.db").close()
    assert "write HOST:PORT" in error("--listen", "here")
    assert "has no TLS. Use an SSH tunnel" in error("--listen", "192.0.2.1:0")
    assert "Use one that processes share" in error("--listen", "0", "--store", "memory")
    assert "CONVERGE_DASHBOARD_KEY must hold at least 16" in error("--listen", "0")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "already in use. Choose another port" in error("--listen", str(taken.getsockname()[1]))
    with pytest.raises(ConfigError, match="cannot see a store in memory"), serve_dashboard(Config()):
        pass


def keys_of_command(tmp_path, *arguments, given=None):
    """Return the key in the link that the command prints, and the key that its server accepts."""
    SQLiteStore(tmp_path / "a.db").close()
    environment = {"CONVERGE_STORE": f"sqlite:{tmp_path}/a.db", "CONVERGE_DASHBOARD_KEY": given}
    with (
        chdir(tmp_path),
        patch.object(Dashboard, "serve", autospec=True) as serve,
        patch("os.nice"),
        patch("gc.freeze"),
    ):
        result = CliRunner().invoke(dashboard, ["--listen", "0", *arguments], env=environment)
    return result.output.partition("#key=")[2].strip(), serve.call_args.args[0]._key


@pytest.mark.parametrize("given", [None, "k" * 20])
def test_a_read_only_dashboard_takes_only_a_lasting_key_of_its_own_which_a_command_prints(tmp_path, given):
    shown, viewer_key = keys_of_command(tmp_path, "--read-only", given=given)
    assert shown == ("PASTE-THE-VIEWER-KEY" if given else viewer_key)
    assert viewer_key == keys_of_command(tmp_path, "--read-only", given=given)[1]
    assert keys_of_command(tmp_path, given=given)[1] not in viewer_key

    # A given key needs no store.
    environment = {"CONVERGE_STORE": None if given else f"sqlite:{tmp_path}/a.db", "CONVERGE_DASHBOARD_KEY": given}
    with chdir(tmp_path):
        assert CliRunner().invoke(dashboard, ["--print-viewer-key"], env=environment).output == f"{viewer_key}\n"


def test_a_given_key_is_not_printed(tmp_path):
    assert keys_of_command(tmp_path, given="k" * 20) == ("$CONVERGE_DASHBOARD_KEY", "k" * 20)


def test_actions_are_bounded(address: str) -> None:
    assert ask(address, "/actions", name="retry", ids=["x"] * 1_001)[0] == 400
    assert ask(address, "/actions", name="retry", ids=["x" * 2**21])[0] == 413


def test_cancelling_an_unknown_task_says_not_found(address: str) -> None:
    assert ask(address, "/actions", name="cancel", ids=["x"]) == (409, "Cancelled 0 of 1: task x was not found")


def test_a_page_that_cannot_be_rendered_says_so() -> None:
    (store := MemoryStore()).put(REPLAY_KEY, [1])
    with serving(store) as url:
        assert "Cannot show this page" in ask(urlsplit(url).netloc, "/events/messages")[1]


def test_the_approval_of_a_claim_names_no_attempt() -> None:
    Approvals(store := MemoryStore()).ask("a", ClaimTask("rent"), task_id="rent")
    assert "a needs approval for rent" in text_of(Pages(store).render("approvals", {}))


def test_an_interrupted_first_start_leaves_no_empty_key(tmp_path: Path) -> None:
    with patch("secrets.token_urlsafe", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        _stored_key(tmp_path / "key")
    assert _stored_key(tmp_path / "key") == _stored_key(tmp_path / "key")
    assert [file.stat().st_mode & 0o777 for file in tmp_path.iterdir()] == [0o600]
