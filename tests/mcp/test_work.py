"""`converge work`: scripted MCP clients as workers of a pool."""

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, aclosing
from itertools import count
from pathlib import Path
from typing import Any

import httpx2
import mcp
import pytest
from attrs import evolve

from converge.application.config import ApprovalsConfig, Config
from converge.coordination.approvals import Approvals
from converge.coordination.ballots import PoolBallots
from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.message import Message
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView
from converge.mcp_server._http import serve_http
from converge.mcp_server._work.claims import first_free, keep_if_free
from converge.mcp_server._work.remote import TeamServer
from converge.mcp_server._work.session import MemberSession
from converge.mcp_server._work.settings import check_enforceable
from converge.mcp_server._work.worker import MAX_HELD, Team
from converge.observability._http.server import Address
from converge.policy.limits import Limit, Limits
from converge.runtime.errors import ConfigError
from tests.mcp.conftest import eventually
from tests.mcp.serving import command

HELLO = {"protocolVersion": "2025-06-18", "clientInfo": {"name": "codex-mcp-client"}}


class Client:
    def __init__(self, send: Callable[[bytes], Awaitable[bytes | None]]) -> None:
        self.send, self._ids = send, count()

    async def request(self, method: str, **params: Any) -> Any:
        message = {"jsonrpc": "2.0", "id": next(self._ids), "method": method, "params": params}
        return json.loads(await self.send(json.dumps(message).encode()) or "null")

    async def __call__(self, name: str, **arguments: Any) -> Any:
        result = (await self.request("tools/call", name=name, arguments=arguments))["result"]
        answer = json.loads(result["content"][0]["text"])
        assert result["isError"] == ("error" in answer)
        return answer


class LocalClient(Client):
    def __init__(self, team: Team) -> None:
        self.session = MemberSession(team)
        super().__init__(self.session.handle)


Join = Callable[..., Awaitable[LocalClient]]


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    with SQLiteStore(tmp_path / "team.db") as store:
        pools = PoolManager(store)
        pools.create_pool({"id": "team"})
        yield Team(pools, "team", tmp_path / "state")


@pytest.fixture
def tasks(team: Team) -> TaskManager:
    return TaskManager(team.pools.store)


@pytest.fixture
async def join(team: Team) -> AsyncIterator[Join]:
    async def joined(**changes: Any) -> LocalClient:
        client = LocalClient(evolve(team, **changes))
        stack.push_async_callback(client.session.aclose)
        assert "result" in await client.request("initialize", **HELLO)
        return client

    async with AsyncExitStack() as stack:
        yield joined


@pytest.mark.quick
async def test_ten_tasks_are_ten_executions_also_among_subagents(join: Join, tasks: TaskManager) -> None:
    async def work(client: Client) -> None:
        while claim := (await client("next_task")).get("claim"):
            done.append(claim)
            assert (await client("report", claim=claim, result="ok"))["stored"] == claim

    done: list[str] = []
    ids = tasks.submit_many(Task(f"t{n}", pool_id="team") for n in range(10))
    tasks.submit_many([Task(pool_id="others"), Task(required_capabilities=["paint"])])
    await asyncio.gather(*map(work, [await join(), await join()] * 2))
    assert sorted(done) == [f"{task_id}#1" for task_id in ids]
    assert {task.result for task in tasks.get_tasks(ids)} == {"ok"}


@pytest.mark.quick
async def test_a_disconnected_client_is_replaced_and_its_late_report_refused(join: Join, tasks: TaskManager) -> None:
    first, second = await join(), await join()
    tasks.submit(Task("t"))
    await first("next_task")
    await first.session.aclose()
    assert (await second("next_task"))["task"] is None
    waiting = asyncio.create_task(second("next_task", wait_sec=50))
    assert tasks.release_expired_claims(time.monotonic() + 400) == ["t"]
    assert "attempt 2" in (await waiting)["note"]
    late = await (await join())("report", claim="t#1", result="late")
    assert late["you"] == "codex-1"
    assert "t#1 is not yours any more (the task was taken over by attempt 2). Stop" in late["error"]
    assert "another agent holds it" in (await (await join())("report", claim="t#2", result="stolen"))["error"]
    await second("report", claim="t#2", result="in time")
    assert tasks.wait("t", 0).result == "in time"


async def test_a_client_that_comes_back_in_time_reports_or_resumes(join: Join, tasks: TaskManager) -> None:
    first = await join()
    tasks.submit_many([Task("a", "Do a"), Task("b")])
    await first("next_task")
    assert (await first("next_task"))["also_held"] == {"a#1": "Do a"}
    await first.session.aclose()
    again = await join()
    assert "stored" in await again("report", claim="a#1", result="ok")
    assert (await again("next_task"))["claim"] == "b#2"


async def test_the_server_renews_the_lease(join: Join, tasks: TaskManager) -> None:
    tasks.submit(Task("t", constraints={"claim_ttl_sec": 3}))
    await (await join())("next_task")
    claimed = tasks.store.get("task:t")
    await eventually(lambda: tasks.store.get("task:t") != claimed)
    assert tasks.history("t")[-1].event == "claimed"


async def test_a_silent_client_loses_its_task_and_is_told(join: Join, tasks: TaskManager) -> None:
    silent = await join(idle_sec=0.1)
    tasks.submit(Task("t"))
    answer = await silent("next_task")
    assert (await (await join())("next_task", wait_sec=50))["claim"] == "t#2"
    assert (answer | await silent("next_task"))["no_longer_yours"] == ["t#1"]


async def test_a_failure_is_retried_as_the_task_allows(join: Join, tasks: TaskManager) -> None:
    client = await join()
    tasks.submit(Task("t", constraints={"max_retries": 1}))
    for _ in range(2):
        await client("report", claim=(await client("next_task"))["claim"], result="no compiler", failed=True)
    assert tasks.wait("t", 0).error == "no compiler"


async def test_a_client_cannot_take_the_whole_list(join: Join, tasks: TaskManager) -> None:
    client = await join()
    tasks.submit_many(Task() for _ in range(MAX_HELD + 1))
    answers = await asyncio.gather(*(client("next_task") for _ in range(MAX_HELD + 1)))
    assert sum("Report one first" in answer.get("error", "") for answer in answers) == 1


async def test_a_cancelled_call_has_no_reply_and_loses_no_task(join: Join, tasks: TaskManager) -> None:
    client = await join()
    tasks.submit(Task("t"))
    assert client.session.worker is not None
    cancel, loop = b'{"method": "notifications/cancelled", "params": {"requestId": 1}}', asyncio.get_running_loop()
    manager, agent_id = client.session.worker.tasks, client.session.worker.id

    def cancel_once_claimed() -> None:
        if manager.claims_of(agent_id):
            asyncio.run_coroutine_threadsafe(client.session.handle(cancel), loop).result()

    remove = manager.add_listener(cancel_once_claimed)
    assert await client.request("tools/call", name="next_task") is None
    remove()
    assert (await client("next_task"))["claim"] == "t#1"


async def test_workers_talk_under_names_that_cannot_be_faked(join: Join, tmp_path: Path) -> None:
    one, two = await join(), await join(state=tmp_path / "another machine")
    asking = asyncio.create_task(one("tell", to="codex-2", text="Tabs?", wait_sec=50))
    heard = await two("next_task", wait_sec=50)
    assert (heard["team"], heard["messages"]) == (["codex-1"], [{"from": "codex-1", "text": "Tabs?"}])
    await two("tell", to="all", text="Spaces.")
    assert (await asking)["messages"] == [{"from": "codex-2", "text": "Spaces."}]
    assert "It has codex-2" in (await one("tell", to="bob", text="?"))["error"]
    assert one.session.worker is not None
    assert two.session.worker is not None
    await two.session.worker.context.network.send(Message(recipient=one.session.worker.id, payload={"from": "boss"}))
    await two.session.aclose()
    assert (await one("next_task", wait_sec=50))["messages"] == [{"from": "codex-2"}]


async def test_workers_vote_where_the_pool_does(join: Join, team: Team) -> None:
    team.pools.create_pool({"id": "jury", "governance": {"use": "quorum", "quorum": 0.6}})
    voter, gone, other = await join(pool_id="jury"), await join(pool_id="jury"), await join()
    await gone.session.aclose()
    for client, more in ((voter, ["vote"]), (other, [])):
        tools = (await client.request("tools/list"))["result"]["tools"]
        assert [tool["name"] for tool in tools] == ["next_task", "report", "tell", *more]
        assert all(tool["_meta"]["anthropic/alwaysLoad"] for tool in tools)
    ballots = PoolBallots(team.pools)
    ballots.open("jury", [2, 4], deadline=time.time() + 600, question="Indent?", ballot_id="b")
    shown = (await voter("next_task", wait_sec=50))["ballots"]
    assert shown == [{"ballot": "b", "question": "Indent?", "options": ["2", "4"]}]
    assert "error" in await voter("vote", ballot="b", option="3")
    assert "ballots" not in await voter("vote", ballot="b", option="4")
    assert ballots.close("b").winner == 4


async def test_a_pool_may_refuse_a_worker(team: Team) -> None:
    team.pools.create_pool({"id": "closed", "admission_policy": {"use": "whitelist", "agents": ["ann"]}})
    client = LocalClient(evolve(team, pool_id="closed"))
    async with aclosing(client.session):
        assert "does not admit codex-1" in (await client.request("initialize", **HELLO))["error"]["message"]
        assert "error" in await client.request("tools/call", name="next_task")


async def test_garbage_gets_an_error_and_the_session_goes_on(join: Join) -> None:
    client = await join()
    for line in (b"\xff", b"[" * 100_000, b"[]", b'{"id": [], "method": "ping"}', b'{"id": 9, "method": "tools/call"}'):
        assert "error" in json.loads(await client.send(line) or "")
    assert "wait_sec" in (await client("next_task", wait_sec="soon"))["error"]
    assert "such as 't3#1'" in (await client("report", claim="t3", result=""))["error"]
    assert "not found" in (await client("report", claim="t3#1", result=""))["error"]
    assert "Shorten it" in (await client("tell", to="all", text="x" * 20_000))["error"]
    assert "use next_task" in (await client("rest"))["error"]


async def test_an_old_claim_cannot_report_the_same_workers_new_attempt(join, tasks):
    client = await join()
    tasks.submit(Task("t", constraints={"max_retries": 1}))
    await client("report", claim=(await client("next_task"))["claim"], result="no", failed=True)
    assert (await client("next_task"))["claim"] == "t#2"
    assert "taken over by attempt 2" in (await client("report", claim="t#1", result="late"))["error"]
    for _ in range(2):
        assert "stored" in await client("report", claim="t#2", result="ok")


# -- rules


async def test_claims_and_reports_wait_for_a_person(join, tasks):
    async def answer(verdict):
        (request,) = approvals.waiting()
        verdict(request.id, by="ann")
        return await client("next_task", wait_sec=50)

    approvals = Approvals(tasks.store)
    client = await join(config=Config(approvals=ApprovalsConfig(needed_for=["ClaimTask", "ReportTask"])))
    tasks.submit_many([Task("a"), Task("b")])
    for _ in range(2):
        assert "ClaimTask of a waits for a person" in (await client("next_task"))["note"]
    assert (await answer(approvals.deny))["settled"] == ["ClaimTask of a refused: ann denied it"]
    await client("next_task")
    assert (await answer(approvals.approve))["claim"] == "b#1"
    for _ in range(2):
        assert "waiting" in await client("report", claim="b#1", result="ok")
    assert tasks.get_task("b").result is None
    news = await answer(approvals.approve)
    assert (news["settled"], news.get("no_longer_yours")) == (["ReportTask of b done"], None)
    assert tasks.get_task("b").result == "ok"


async def test_a_client_over_its_limit_is_told_and_can_still_report(join, tasks):
    client = await join(config=Config(limits=Limits(decisions=Limit(total=1))))
    tasks.submit_many(Task(f"t{n}") for n in range(20))
    await client("next_task")
    assert "decisions" in (await client("next_task"))["note"]
    assert "stored" in await client("report", claim="t0#1", result="ok")


@pytest.mark.parametrize(
    "config",
    [
        Config(limits=Limits(tools={"tell": Limit(total=1)})),
        Config(approvals=ApprovalsConfig(needed_for=["InvokeTool:tell"])),
    ],
)
def test_a_rule_that_would_never_match_is_refused(config):
    with pytest.raises(ConfigError, match=r"[.:]tell.*cannot enforce this: its tell is the decision SendMessage"):
        check_enforceable(config, "team")


# -- paths


@pytest.mark.parametrize(
    ("held", "wanted", "is_free"),
    [
        (["src/billing/"], ["docs", "src/billing/tax.py"], False),
        (["src/billing/tax.py"], "src", False),
        (["src/billing"], ["./docs/../SRC//billing"], False),
        (["src/*.py"], ["src\\a.py"], False),
        (["."], ["a"], False),
        (["src/billing"], ["src/billing2"], True),
        (["."], [], True),
    ],
)
def test_paths_overlap_when_one_contains_the_other(held: Any, wanted: Any, is_free: bool) -> None:
    tasks = TaskManager()
    tasks.submit_many([Task("held", inputs={"paths": held}), Task(inputs={"paths": wanted})])
    tasks.claim("any other agent", "held")
    assert (first_free(tasks, "me", tasks.list_pending_tasks) is not None) == is_free


def test_a_worker_backs_off_when_another_claims_between_its_look_and_its_claim(tasks: TaskManager) -> None:
    def overtaken() -> list[Task]:
        TaskManager(tasks.store).claim("other", "a")
        return tasks.get_tasks(["b"])

    tasks.submit_many(Task(name, inputs={"paths": ["src"]}) for name in "ab")
    task = first_free(tasks, "me", overtaken)
    assert not keep_if_free(tasks, task, tasks.claim("me", "b"), ignores_budgets=False)
    assert tasks.history("b")[-1].event == "released"


async def test_blocked_and_invalid_tasks_do_not_hide_a_free_one(join: Join, tasks: TaskManager) -> None:
    client = await join()
    tasks.submit_many(Task(f"t{n}", inputs={"paths": ["src"]}) for n in range(40))
    tasks.submit_many([Task("invalid", inputs={"paths": ["/src"]}), Task("free", inputs={"paths": ["docs"]})])
    assert [(await client("next_task"))["claim"] for _ in range(2)] == ["t0#1", "free#1"]
    assert "39 more wait for paths" in (await client("next_task"))["note"]
    assert "relative to the repository" in str(tasks.wait("invalid", 0).error)


async def test_why_names_the_task_that_has_the_paths(join: Join, tasks: TaskManager) -> None:
    await join()
    tasks.submit_many(Task(name, inputs={"paths": [path]}) for name, path in {"a": "x", "b": "x/1", "c": "y"}.items())
    tasks.claim("an agent that has crashed", "a")
    view = StoreView(tasks.store)
    await eventually(lambda: any(node.agents for node in view.nodes()))
    sentences = [*map(view.sentence, view.tasks_by_id(["b", "c"]))]
    assert sentences == ["Waits for paths that a is using.", "Waits to be claimed by codex-1."]


@pytest.mark.soak
@pytest.mark.parametrize(("workers", "total"), [(2, 20), (4, 200)])
async def test_processes_never_work_on_the_same_path(
    tasks: TaskManager, tmp_path: Path, workers: int, total: int
) -> None:
    async def work(number: int) -> None:
        # Each has tasks of its own, so that they race for paths and not for the same task.
        arguments = command("work", "--store", f"sqlite:{tmp_path}/team.db", "--capability", str(number))
        process = await asyncio.create_subprocess_exec(*arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stdin, stdout = process.stdin, process.stdout
        assert stdin is not None
        assert stdout is not None

        async def send(data: bytes) -> bytes:
            stdin.write(data + b"\n")
            return await stdout.readline()

        try:
            client = Client(send)
            await client.request("initialize", **HELLO)
            await everybody.wait()
            for _ in range(total // workers):
                task = await client("next_task", wait_sec=50)
                (path,) = task["inputs"]["paths"]
                conflicts.extend(other for other in in_use if other.startswith(path) or path.startswith(other))
                in_use.append(path)
                await asyncio.sleep(0.01)
                in_use.remove(path)
                assert "stored" in await client("report", claim=task["claim"], result="ok")
        finally:
            stdin.close()
            assert await process.wait() == 0

    in_use, conflicts, everybody = list[str](), list[str](), asyncio.Barrier(workers)
    paths = ["a/", "a/x", "a/y", "b/", "b/x"]
    ids = tasks.submit_many(
        Task(inputs={"paths": [paths[n % 5]]}, required_capabilities=[str(n % workers)]) for n in range(total)
    )
    await asyncio.gather(*map(work, range(workers)))
    assert (conflicts, tasks.open_among(ids)) == ([], set())


def test_the_server_starts_without_the_sdk() -> None:
    code = "import sys; from converge.mcp_server._work import commands, session, worker; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"mcp", "mcp_types", "pydantic", "starlette", "httpx2"}.intersection(loaded)


# -- over HTTP


@pytest.fixture
async def url(team: Team, tokens: dict[str, str]) -> AsyncIterator[str]:
    stop, ready = asyncio.Event(), asyncio.Future[str]()
    server = TeamServer(team, stop, reconnect_sec=0.1)
    serving = asyncio.create_task(serve_http(server, Address("127.0.0.1", 0), stop, ready.set_result, tokens=tokens))
    yield await ready
    stop.set()
    await serving


@pytest.mark.quick
@pytest.mark.parametrize("tokens", [{}])
async def test_the_client_of_the_sdk_is_a_worker(url: str, tasks: TaskManager) -> None:
    tasks.submit(Task("t"))
    async with mcp.Client(url) as client:
        assert f"converge fence --url {url} " in str((await client.call_tool("next_task", {})).content)
        await client.call_tool("report", {"claim": "t#1", "result": "ok"})
    assert tasks.wait("t", 0).result == "ok"


@pytest.mark.parametrize("tokens", [{"ann": "a", "bob": "b"}])
async def test_a_session_belongs_to_its_token_and_ends_with_its_stream(url: str, team: Team) -> None:
    async def ping(**headers: str) -> int:
        return (await http.post(url, json={"id": 2, "method": "ping"}, headers=headers)).status_code

    async with httpx2.AsyncClient(headers={"authorization": "Bearer a"}, timeout=60) as http:
        hello = await http.post(url, json={"id": 1, "method": "initialize", "params": HELLO})
        http.headers["mcp-session-id"] = hello.headers["mcp-session-id"]
        async with http.stream("GET", url):
            assert await ping() == 200
            assert await ping(authorization="Bearer b") == 404
            assert await ping(authorization="Bearer c") == 401
            assert await ping(origin="http://evil.example") == 403
        await eventually(lambda: (pool := team.pools.get_pool("team")) and not pool.agents)
        assert await ping() == 404
        assert "not found" in (await http.get(f"{url}/claim", params={"claim": "t#1"})).json()["lost"]


@pytest.mark.parametrize("tokens", [{"ann": "a", "bob": "b"}])
async def test_a_name_and_its_tasks_never_pass_to_another_token(url: str, team: Team, tasks: TaskManager) -> None:
    async def visit(token: str, tool: str, **arguments: str) -> Any:
        async def send(data: bytes) -> bytes:
            response = await http.post(url, json=json.loads(data))
            http.headers["mcp-session-id"] = response.headers["mcp-session-id"]
            return response.content

        async with httpx2.AsyncClient(headers={"authorization": f"Bearer {token}"}, timeout=60) as http:
            client = Client(send)
            await client.request("initialize", **HELLO)
            answer = await client(tool, **arguments)
            await http.delete(url)
        await eventually(lambda: (pool := team.pools.get_pool("team")) and not pool.agents)
        return answer

    tasks.submit(Task("t"))
    await visit("a", "next_task")
    assert "another agent holds it" in str(await visit("b", "report", claim="t#1", result="forged"))
    assert "stored" in await visit("a", "report", claim="t#1", result="ok")


async def test_a_task_with_a_budget_is_failed_and_not_given(join: Join, tasks: TaskManager) -> None:
    tasks.submit(Task("a", constraints={"budget": {"money": 1}}))
    tasks.submit(Task("b"))
    assert (await (await join())("next_task"))["claim"] == "b#1"
    assert "--ignore-budgets" in str(tasks.wait("a", 0).error)


async def test_a_task_with_a_budget_is_given_if_budgets_are_ignored(join: Join, tasks: TaskManager) -> None:
    tasks.submit(Task("a", constraints={"budget": {"money": 1}}))
    assert (await (await join(ignores_budgets=True))("next_task"))["claim"] == "a#1"


async def test_a_task_with_may_or_an_ended_grant_is_failed_and_not_given(join: Join, tasks: TaskManager) -> None:
    grants = {"a": {"may": {}}, "b": {"until": 1}, "c": {"user": "bob"}, "d": {"user": "ann"}}
    for task_id, grant in grants.items():
        tasks.submit(Task(task_id, constraints={"grants": [{"to": "coder", "at": 0} | grant]}))
    tasks.revoke_grants("bob")
    assert (await (await join())("next_task"))["claim"] == "d#1"
    for task_id, reason in {"a": "cannot check", "b": "has expired", "c": "has been revoked"}.items():
        assert reason in str(tasks.wait(task_id, 0).error)
