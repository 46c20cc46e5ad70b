"""What the person on call does in the dashboard: the server's part, and then each incident in Chromium."""

import json
import socket
import threading
from contextlib import closing
from http.client import HTTPConnection
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest
import uvicorn
from click.testing import CliRunner

from converge.coordination.approvals import Approvals
from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.errors import StoreError
from converge.core.task import Task
from converge.dashboard import _pages, _search
from converge.dashboard._charts import charts
from converge.dashboard._command import dashboard
from converge.dashboard._pages import Pages
from converge.dashboard._server import Dashboard
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import Selector, StoreView
from converge.ops import Operator, read_audit
from tests.dashboard.browser import CHROMIUM, chromium, wait_until
from tests.dashboard.incident import open_incident
from tests.dashboard.reading import WITH_KEY, ask, text_of
from tests.dashboard.scene import KEY, fill, serving

in_chromium = pytest.mark.skipif(CHROMIUM is None, reason="chromium not found; on Debian: apt install chromium")


@pytest.fixture
def scene():
    fill(store := MemoryStore())
    return store


def audit(store):
    return [(each.who, each.action, each.target, each.count, each.reason) for each in read_audit(store)][::-1]


def page(address, name):
    return json.loads(ask(address, f"/events/{name}")[1].removeprefix("data: "))["html"]


def submit_exports(store, count, **fields):
    TaskManager(store).submit_many(
        Task(f"e{number}", "export", {"tenant": f"t{number % 3}"}, required_capabilities=["export"], **fields)
        for number in range(count)
    )


def test_a_read_only_dashboard_has_no_buttons_and_refuses_actions(scene):
    with serving(scene, read_only=True) as url:
        address, before = urlsplit(url).netloc, scene.changes()
        for name in ("now", "tasks?q=--name+mail", "task?id=summary", "agents", "approvals"):
            assert "<button" not in page(address, name)
        refusal = 403, "This dashboard is read-only."
        assert ask(address, "/actions", name="cancel", ids=["poster"]) == refusal
        assert ask(address, "/operations", name="pause", scope={"name": "mail"}) == refusal
        assert scene.changes() == before


def test_every_action_is_audited_under_the_name_from_the_proxy(scene):
    [approval] = Approvals(scene).all()
    failed = [task.id for task in TaskManager(scene).list_dead()]
    with serving(scene, user_header="X-Forwarded-User") as url:
        address = urlsplit(url).netloc
        for nobody in ({}, {"X-Forwarded-User": " "}):
            assert ask(address, "/actions", WITH_KEY | nobody, name="cancel", ids=["poster"])[0] == 403
            assert ask(address, "/operations", WITH_KEY | nobody, name="pause", scope={"name": "mail"})[0] == 403
        zoe = {"X-Converge-Key": KEY, "Authorization": "Basic for-the-proxy", "X-Forwarded-User": "zoë".encode()}
        assert ask(address, "/actions", zoe, name="deny", ids=[approval.id], reason="too much")[0] == 200
        assert ask(address, "/actions", zoe, name="release", ids=["summary"])[0] == 200
        assert ask(address, "/actions", zoe, name="retry", ids=failed) == (200, "Retried 3.")
        assert ask(address, "/actions", zoe, name="cancel", ids=["poster", "missing"])[0] == 409
    assert audit(scene) == [
        ("zoë", "deny", approval.id, 1, "too much"),
        ("zoë", "release", "summary", 1, None),
        ("zoë", "retry", " ".join(failed), 3, None),
        ("zoë", "cancel", "poster", 1, None),
    ]


@pytest.mark.parametrize("header", ["X User", "", "Authorization"])
def test_the_user_header_must_be_one_that_can_name_a_user(header):
    result = CliRunner().invoke(dashboard, ["--user-header", header])
    assert (result.exit_code, "Error: --user-header" in result.stderr) == (2, True)


def test_an_operation_that_makes_no_sense_changes_nothing(scene):
    with serving(scene) as url:
        before = scene.changes()
        for body, text in [
            ({"name": "cancel", "selector": ""}, "would cancel everything"),
            ({"name": "forget", "selector": "--nmae mail"}, "--name"),
            ({"name": "cancel", "selector": "--name mail", "seconds": 5}, "takes no seconds"),
            ({"name": "pause", "scope": {}}, "name a function"),
            ({"name": "pause", "scope": {"name": "mail"}, "preview": True}, "takes no preview"),
            ({"name": "pause", "selector": "--name mail"}, "takes a scope"),
        ]:
            status, answer = ask(urlsplit(url).netloc, "/operations", **body)
            assert (status, text in answer) == (400, True), answer
        assert scene.changes() == before


def test_metrics_need_the_key_and_no_worker():
    submit_exports(store := MemoryStore(), 7)
    with serving(store) as url, closing(HTTPConnection(address := urlsplit(url).netloc)) as connection:
        assert ask(address, "/metrics", {})[0] == 401
        connection.request("GET", "/metrics", headers=WITH_KEY)
        assert (
            'converge_function_tasks{function="export",state="ready"} 7\n' in connection.getresponse().read().decode()
        )
        with patch.object(store, "changes", side_effect=StoreError("connection refused")):
            wait_until(lambda: ask(address, "/metrics") == (503, "Cannot read the store: connection refused"))


def test_a_backlog_is_counted_exactly_and_not_loaded(monkeypatch, tmp_path):
    monkeypatch.setattr(_pages, "_OPEN_LIMIT", 10)
    with SQLiteStore(tmp_path / "a.db") as store:
        PoolManager(store).create_pool({"id": "exporters"})
        submit_exports(store, 120, pool_id="exporters")
        pages = Pages(store)
        for name, query, text in [
            ("now", {}, "120 waiting"),
            ("now", {}, "and 119 more"),
            ("pools", {}, "0 running · count the waiting"),
            ("tasks", {"pool": "exporters"}, "All 120"),
            ("tasks", {"start": "100"}, "101\N{EN DASH}120 of 120"),
            ("tasks", {"q": "T1"}, "All 40"),
            ("tasks", {"q": "tenant=t1"}, "No index has tenant for 120 tasks of export, so they are scanned."),
            ("tasks", {"q": "--name"}, "This is not a selector: --name needs a value"),
        ]:
            assert text in text_of(pages.render(name, query))
        assert len(pages._view.tasks()) <= 10


def test_a_slow_search_waits_for_enter_holds_up_nobody_and_runs_once(monkeypatch):
    monkeypatch.setattr(_search, "_LARGE", 5)
    monkeypatch.setattr(_search, "_SLOW_SEC", 0)
    monkeypatch.setattr(_search, "_REST", 0)
    submit_exports(store := MemoryStore(), 30)
    pages, may_end, scans, select = Pages(store), threading.Event(), [], StoreView.select

    def slow_select(view, selector):
        scans.append(selector)
        assert may_end.wait(60)
        return select(view, selector)

    def shown(**query):
        return text_of(pages.render("tasks", {"q": "tenant=t1"} | query))

    monkeypatch.setattr(StoreView, "select", slow_select)
    assert "Press Enter to search 30 tasks." in shown(typing="1")
    assert "Searching up to 30 tasks…" in shown()
    assert "30 waiting" in text_of(pages.render("now", {}))
    may_end.set()
    wait_until(lambda: "All 10" in shown())
    TaskManager(store).submit(Task(inputs={"tenant": "t1"}))
    assert "These are the matches as of" in shown(status="waiting")
    wait_until(lambda: "All 11" in shown(again="1"))
    assert len(scans) == 2


def test_a_long_bulk_action_holds_up_neither_pages_nor_a_pause(monkeypatch):
    submit_exports(store := MemoryStore(), 3)
    has_begun, may_end, answers, cancel = threading.Event(), threading.Event(), [], Operator.cancel

    def slow_cancel(*arguments, **options):
        has_begun.set()
        assert may_end.wait(60)
        return cancel(*arguments, **options)

    monkeypatch.setattr(Operator, "cancel", slow_cancel)
    with serving(store) as url:
        address, body = urlsplit(url).netloc, {"name": "cancel", "selector": "--name export"}
        thread = threading.Thread(target=lambda: answers.append(ask(address, "/operations", **body)))
        thread.start()
        assert has_begun.wait(60)
        assert "3 waiting" in page(address, "now")
        assert ask(address, "/operations", name="pause", scope={"name": "export"})[0] == 200
        may_end.set()
        thread.join()
    assert answers == [(200, "Cancelled 3.")]


def test_a_chart_has_a_gap_where_no_worker_ran():
    point = dict.fromkeys(("in_per_sec", "out_per_sec", "failed_per_sec", "limited"), 0)
    points = [point | {"at": at, "ready": ready} for at, ready in ((0, 0), (300, 25), (86_400, 40))]
    backlog = charts(points, 86_400)[1]
    assert (backlog.top, backlog.lines[0]) == (50, ("ready", "M0.0,100.0h0L0.3,50.0M100.0,20.0h0", 40, 40))


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser
        assert browser.exceptions == []


@pytest.fixture
def store(browser, tmp_path, monkeypatch):
    """The store of the incident, whose Now page the browser shows at the width of a phone."""
    monkeypatch.setenv("CONVERGE_BUILD", "41")
    with SQLiteStore(tmp_path / "shop.db", "process") as store:
        open_incident(store)
        with serving(store) as url:
            browser.emulate(360, 640, "light")
            browser.open(f"{url}#key={KEY}")
            browser.see("charge_card", "[data-key=needs]")
            yield store
            assert browser.evaluate("document.documentElement.scrollWidth") <= 360


def confirm(browser, button, question, reason=""):
    browser.click(button)
    browser.see(question, "dialog[open] h2")
    browser.press(f"{reason}\r")


def search(browser, text):
    browser.press("/")
    browser.see("Tasks", "h1")
    browser.press(f"{text}\r")
    browser.see(text, ".bulk code")


@pytest.mark.soak
@in_chromium
def test_a_person_pauses_a_function_and_cancels_the_backlog_of_a_tenant(browser, store):
    browser.click("[data-key=export] [name=pause]")
    browser.evaluate("document.querySelector('#seconds').value = '3600'")
    browser.press("disk is full\r")
    browser.see("paused by carol until", "[data-key=export]")
    [control] = StoreView(store).controls()
    assert (control.name, control.reason, round(control.until - control.at)) == ("export", "disk is full", 3600)

    search(browser, "tenant=acme")
    browser.see("converge tasks --where tenant=acme", ".bulk")
    confirm(browser, ".bulk [name=cancel]", "Cancel 50 tasks?", "they left")
    browser.see("Cancelled 50.", "#toast")
    assert StoreView(store).count(Selector(name="export")) == {"waiting": 10, "cancelled": 50}
    browser.press("7")
    browser.see("carol · cancel --where tenant=acme \N{MULTIPLICATION SIGN} 50", ".rows")


@in_chromium
@pytest.mark.soak
def test_a_person_finds_the_traceback_of_a_cause_and_retries_its_failures(browser, store):
    browser.see("(build 41 only)", "[data-key=needs]")
    browser.click("[data-key=needs] .failed [data-open]")
    browser.click(".bulk ~ .rows a")
    browser.click(".spans .failed summary")
    for text in ('raise ValueError("the bank is down")', "asking the bank for 5 euros", "build 41"):
        browser.see(text, ".spans [open]")
    assert browser.evaluate("document.documentElement.scrollWidth") <= 360
    browser.evaluate("history.back()")
    confirm(browser, ".bulk [name=retry]", "Retry 6 tasks?")
    browser.see("Retried 6.", "#toast")
    assert StoreView(store).count(Selector(name="charge_card")) == {"retried": 6, "waiting": 6}


@in_chromium
@pytest.mark.soak
def test_a_person_finds_and_erases_a_customer(browser, store):
    search(browser, "customer=c42")
    browser.see("All 4\n", ".filters")
    confirm(browser, ".bulk [name=forget]", "Forget 4 tasks?")
    browser.see("No tasks found.")
    assert StoreView(store).count(Selector(name="charge_card")) == {"failed": 3}


@in_chromium
@pytest.mark.soak
def test_a_person_drains_a_host_and_resumes_it_and_a_build(browser, scene):
    Operator(scene, user="dave").pause(build="41")
    with serving(scene) as url:
        browser.open(f"{url}#key={KEY}")
        confirm(browser, "[data-key=controls] [name=resume]", "Resume ")
        wait_until(lambda: not browser.text("[data-key=controls]"))
        browser.press("3")
        browser.see("build 41", "[data-key=studio] h2")
        confirm(browser, "[data-key=studio] [name=drain]", "Drain studio?")
        browser.see("Draining: 3 still running", "[data-key=studio]")
        assert [each.host for each in StoreView(scene).controls()] == ["studio"]
        confirm(browser, "[data-key=studio] [name=resume]", "Resume studio?")
        browser.see("Drain", "[data-key=studio] button")
    assert StoreView(scene).controls() == []


@in_chromium
@pytest.mark.soak
def test_two_dashboards_on_one_site_keep_their_keys_and_need_no_last_slash(browser, scene):
    stores = {"a": scene, "b": MemoryStore()}
    dashboards = {name: Dashboard(each, key=name * 16, user="carol") for name, each in stores.items()}

    async def proxy(scope, receive, send):
        name, _, rest = scope["path"][1:].partition("/")
        headers = [(b"authorization", b"Basic for-the-proxy"), *scope["headers"]]
        path = f"/{rest}" if name in dashboards else "/not-found"
        await dashboards.get(name, dashboards["a"])(scope | {"path": path, "headers": headers}, receive, send)

    server = uvicorn.Server(uvicorn.Config(proxy, lifespan="off", ws="none", log_config=None))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=[[listener]])
        thread.start()
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        try:
            for path, text in [(f"a#key={'a' * 16}", "5 things"), (f"b#key={'b' * 16}", "Nothing"), ("a", "5 things")]:
                browser.open(f"{url}/{path}")
                browser.see(text, "h1")
        finally:
            server.should_exit = True
            for each in dashboards.values():
                each.stop()
            thread.join()
