"""What each job reads from an aged store. Each function yields the names of its jobs with their traffic."""

import socket
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from uuid import uuid4
lazy from collections.abc import Callable, Iterable, Iterator, Sequence

import httpx
from _aged_store import DAY, PROGRAM
from _link import Link, Traffic
from latency import wait_for
lazy from _aged_store import AgedStore

from converge.coordination.retention import Sweeper
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.postgres import PostgresStore

type Costs = Iterator[tuple[str, Traffic]]

CONVERGE = str(Path(sys.executable).with_name("converge"))
_RETENTION_LEASE = "retention:turn"
_REPAIRS_A_SECOND = 200  # parents, in the first round after a start
_IDLE_SEC = 20  # a later round of repairs takes one step in that time
_MESSAGES = 5  # of each kind; polls make a single one vary


class ShiftedClock:
    """A clock that is `ahead_sec` ahead of this machine's."""

    def __init__(self, ahead_sec: float = 0.0) -> None:
        self.ahead_sec = ahead_sec

    def time(self) -> float:
        return time.time() + self.ahead_sec

    def monotonic(self) -> float:
        return time.monotonic() + self.ahead_sec


def sweep(aged: AgedStore) -> Costs:
    """Make three passes of retention. The last deletes most records, so no other job can follow."""
    clock = ShiftedClock()
    with ExitStack() as stack:
        link = Link(aged.shop.store, stack)
        sweeper = Sweeper(stack.enter_context(PostgresStore(link.url, timeout_sec=300)), clock=clock)

        def make_pass(ahead_sec: float) -> list[Traffic]:
            clock.ahead_sec = ahead_sec
            aged.store.delete(_RETENTION_LEASE)  # or the sweeper would distrust the jump of its clock
            steps = []
            has_more = True
            while has_more:
                before = link.traffic()
                has_more = sweeper.step()
                steps.append(link.traffic().since(before))
            return steps

        first = make_pass(0)
        later = make_pass(3_700)
        _expect_records(aged, {"task:": 4, "approval:": 1, "ballot:": 1, "budget:": 1})
        deleting = make_pass(35 * DAY)
        _expect_records(aged, {"task:": 2, "approval:": 0, "ballot:": 0, "budget:": 0})  # a membership and its subtask

    yield "largest step, nothing due", _of_each_count(max, first + later)
    yield "largest step, much due", _of_each_count(max, deleting)
    yield "first pass", _of_each_count(sum, first)
    yield "pass an hour later", _of_each_count(sum, later)
    yield "pass with much due", _of_each_count(sum, deleting)


def _expect_records(aged: AgedStore, for_each_user: dict[str, int]) -> None:
    """Raise unless the users have so many records of these kinds. The other jobs add and erase those of a few."""
    for prefix, expected in for_each_user.items():
        count = len(aged.store.list(prefix))
        if abs(count - expected * aged.users) > 0.3 * aged.users:
            raise RuntimeError(f"after a pass, {aged.users} users have {count} of {prefix}, and not {expected} each")


def _of_each_count(combine: Callable[[Iterable[float]], float], costs: Iterable[Traffic]) -> Traffic:
    """Combine the statements, the rows and the kB of `costs`, each by itself."""
    return Traffic(*map(combine, zip(*costs, strict=True)))


def worker(aged: AgedStore) -> Costs:
    with _serving(aged, _worker_command) as (link, client):
        _wait_for_page(aged, client, "/ready")
        yield "a worker's start", link.traffic()

        _idle(aged, 5 + 1.5 * aged.users / _REPAIRS_A_SECOND)
        idle = link.traffic_of(partial(_idle, aged, _IDLE_SEC))
        yield "a second of an idle worker", Traffic(*(count / _IDLE_SEC for count in idle))

        yield "first /metrics", link.traffic_of(partial(_wait_for_page, aged, client, "/metrics", "converge_needs"))


def _idle(aged: AgedStore, seconds: float) -> None:
    """Wait, with a small task every five seconds, since a round of repairs begins only after a change."""
    tasks = TaskManager(aged.store)
    until = time.monotonic() + seconds
    while (left := until - time.monotonic()) > 0:
        _hold_retention_lease(aged)
        tasks.submit(Task(required_capabilities=["welcome"], inputs={"user": "ann"}))
        time.sleep(min(left, 5))


def _hold_retention_lease(aged: AgedStore) -> None:
    """Keep workers from sweeping for a minute, as another worker would. `sweep` measures that."""
    aged.store.put(_RETENTION_LEASE, ["benchmark", time.time()])


def chat(aged: AgedStore) -> Costs:
    """Count what the web process reads. The worker that answers is not counted."""
    aged.shop.spawn([CONVERGE, "run", PROGRAM])
    with _serving(aged, _web_command) as (link, client):
        _wait_for_page(aged, client, "/chat")
        _say_hello(client)  # waits for the worker, and opens the connections
        plain = []
        over_open_answer = []
        for _ in range(_MESSAGES):
            _hold_retention_lease(aged)
            plain.append(link.traffic_of(partial(_say_hello, client)))
            _leave_answer_open(aged, client)
            over_open_answer.append(link.traffic_of(partial(_say_hello, client)))
        yield "a chat message", _of_each_count(statistics.median, plain)
        yield "a message over an open answer", _of_each_count(statistics.median, over_open_answer)
        yield "deleting a chat", link.traffic_of(lambda: client.delete("/chat/talk").raise_for_status())


def _message(text: str) -> dict[str, object]:
    return {"id": "talk", "message": {"id": uuid4().hex, "role": "user", "parts": [{"type": "text", "text": text}]}}


def _say_hello(client: httpx.Client) -> None:
    answer = client.post("/chat", json=_message("Hi.")).text
    if "Hello." not in answer:
        raise RuntimeError(f"the chat has answered {answer!r}")


def _leave_answer_open(aged: AgedStore, client: httpx.Client) -> None:
    """Send a message whose model never answers, and close the connection."""
    calls = aged.shop.calls
    with client.stream("POST", "/chat", json=_message("Think.")):
        aged.shop.wait(calls + 1)


def commands(aged: AgedStore) -> Costs:
    yield "why", _run_command(aged, "why", aged.membership_id)
    yield "top", _run_command(aged, "top", "--once")
    yield "doctor", _run_command(aged, "doctor")
    yield "forget --user", _run_command(aged, "forget", "--user", aged.user, "--yes")


def _run_command(aged: AgedStore, *words: str) -> Traffic:
    with ExitStack() as stack:
        link = Link(aged.shop.store, stack)
        env = aged.shop.env | {"CONVERGE_STORE": link.url}
        done = subprocess.run([CONVERGE, *words], env=env, cwd=aged.shop.folder, capture_output=True, check=False)
        has_findings = words[0] == "doctor" and done.returncode == 1 and done.stdout  # such as the failed exports
        if done.returncode and not has_findings:
            raise RuntimeError(f"converge {words[0]}: {done.stderr.decode()[-1500:]}")
        return link.traffic()


def _worker_command(port: int) -> list[str]:
    return [CONVERGE, "run", PROGRAM, "--http", f"127.0.0.1:{port}"]


def _web_command(port: int) -> list[str]:
    return [sys.executable, "-m", "uvicorn", f"{Path(PROGRAM).stem}:web", "--host", "127.0.0.1", "--port", str(port)]


@contextmanager
def _serving(aged: AgedStore, command: Callable[[int], Sequence[str]]) -> Iterator[tuple[Link, httpx.Client]]:
    """Start `command` with a free port. Yield its link to the store, and a client. Then stop the shop's processes."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with ExitStack() as stack:
        link = Link(aged.shop.store, stack)
        stack.callback(aged.shop.stop)
        aged.shop.spawn(["env", f"CONVERGE_STORE={link.url}", *command(port)])
        client = httpx.Client(base_url=f"http://127.0.0.1:{port}", headers={"x-user": "bob"}, trust_env=False)
        client.timeout = httpx.Timeout(300)
        yield link, stack.enter_context(client)


def _wait_for_page(aged: AgedStore, client: httpx.Client, path: str, text: str = "") -> None:
    """Wait until `path` answers with a page that contains `text`."""

    def is_served() -> bool:
        if any(process.poll() is not None for process in aged.shop.running):
            raise RuntimeError(f"a process has ended: {aged.shop.log.read_text()[-1500:]}")
        _hold_retention_lease(aged)
        with suppress(httpx.ConnectError):
            response = client.get(path)
            return response.is_success and text in response.text
        return False

    wait_for(path, is_served)
