"""`[alerts]` with a real receiver on loopback, and real workers."""

import asyncio
import json
import subprocess
import sys
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from converge.app import App
from tests.dashboard.browser import wait_until

JOBS = """
from converge.app import App

app = App()

@app.task
async def export() -> None:
    raise KeyError("hunter2")

@app.task
async def mail() -> None:
    raise OSError("hunter2")
"""


class Receiver(ThreadingHTTPServer):
    """Answers with `status`, after it has called `on_notice`."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.status = 200
        self.tried = []
        self.taken = []
        self.beats = 0
        self.retry_after = "never"
        self.on_notice = lambda _notice: None


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        notice = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.status
        (self.server.taken if status == 200 else self.server.tried).append(notice)
        self.server.on_notice(notice)
        self.answer(status)

    def do_GET(self):
        self.server.beats += 1
        self.answer(200)

    def answer(self, status):
        self.send_response(status)
        self.send_header("Location", "/elsewhere")
        self.send_header("Retry-After", self.server.retry_after)
        self.end_headers()
        self.wfile.write(f"no_service\x1b at {self.path}".encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def receiver(tmp_path, monkeypatch):
    with Receiver() as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("HOOK", f"{server.url}/secret-path")
        monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{tmp_path / 'run.db'}")
        yield server
        server.shutdown()


def write_project(folder, more=""):
    folder.mkdir(exist_ok=True)
    (folder / "alerting_jobs.py").write_text(JOBS)
    table = 'webhook = {env = "HOOK"}\nheartbeat_url = {env = "HOOK"}\ninterval_sec = 0.5\n'
    (folder / "converge.toml").write_text(f"[alerts]\n{table}{more}")


@pytest.mark.guarantee("An alert's notification is not")
def test_no_need_is_missed_through_an_outage_and_a_kill(converge, receiver, tmp_path):
    def start(name):
        write_project(tmp_path / name, f'dashboard = "http://{name}"')  # so that a notice names who has made it
        command = [sys.executable, "-m", "converge.cli", "run", "alerting_jobs.py"]
        worker = stack.enter_context(subprocess.Popen(command, cwd=tmp_path / name))
        stack.callback(worker.kill)
        return worker

    def kill_the_sender(notice):
        receiver.on_notice = lambda _notice: None
        sender = workers[notice["link"].split("/")[2]]
        sender.kill()
        sender.wait()

    def taken():
        return [notice["text"].partition(" http")[0] for notice in receiver.taken]

    with ExitStack() as stack:
        workers = {name: start(name) for name in ("a", "b", "c")}
        wait_until(lambda: converge("agents", "--json").out.count('"name": "mail"') == 3)
        receiver.status = 503
        converge("submit", "export", "--id", "first")
        wait_until(lambda: "do not reach the webhook" in converge("doctor").out)
        assert "do not reach the webhook" in converge("top").out
        assert "export failed: KeyError" in converge("alerts").out
        converge("forget", "first")
        receiver.status = 200
        wait_until(lambda: len(taken()) == 2)

        receiver.on_notice = kill_the_sender
        converge("submit", "mail", "--id", "second")
        wait_until(lambda: len(taken()) == 4)
        beats = receiver.beats
        converge("forget", "second")
        wait_until(lambda: len(taken()) == 5 and receiver.beats > beats)

    export = "1 task of export failed: KeyError."
    mail = "1 task of mail failed: OSError."
    export_so_far, mail_so_far = (text.replace("failed:", "failed so far:") for text in (export, mail))
    assert taken() == [export_so_far, f"Resolved: {export}", mail_so_far, mail_so_far, f"Resolved: {mail}"]
    assert receiver.taken[0] == receiver.tried[0]
    assert receiver.taken[2] == receiver.taken[3]
    assert len({notice["id"] for notice in receiver.taken}) == 4


@pytest.mark.parametrize("status", [200, 302, 404])
def test_the_command_tries_the_webhook_and_keeps_its_url_secret(converge, receiver, status):
    write_project(Path.cwd())
    receiver.status = status
    result = converge("alerts", "test")
    assert result.code == (status != 200)
    assert ("Reached the webhook." if status == 200 else f"status {status}") in result.out + result.err
    assert ("no_service at /…" in result.out + result.err) == (status != 200)
    assert "secret-path" not in result.out + result.err
    assert receiver.beats == 1


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        ("", "nobody would be told"),
        ('webhook = {env = "UNSET"}', "UNSET"),
        ('webhook = {env = "CONVERGE_STORE"}', "must be a URL"),
        ('dashboard = "https://dash.example/#key=abc"', "would show its key"),
        ("money_per_day = 1", "money_per_hour"),
    ],
)
def test_a_wrong_table_is_refused(converge, receiver, table, problem):
    Path("converge.toml").write_text(f"[alerts]\n{table}")
    result = converge("alerts", "test")
    assert result.code
    assert problem in result.err


@pytest.mark.parametrize("retry_after", ["600", "Fri, 01 Jan 2100 00:00:00 GMT"])
async def test_a_webhook_gets_nothing_for_as_long_as_it_has_asked(receiver, retry_after):
    app = App("memory")
    hook = {"env": "HOOK"}
    app._tables["alerts"] = {"webhook": hook, "heartbeat_url": hook, "interval_sec": 0.1}
    receiver.status = 429
    receiver.retry_after = retry_after

    @app.task
    async def export() -> None:
        raise KeyError

    async with app:
        export.submit()
        await asyncio.to_thread(wait_until, lambda: receiver.tried)
        later = receiver.beats + 5
        await asyncio.to_thread(wait_until, lambda: receiver.beats >= later)
    assert len(receiver.tried) == 1
