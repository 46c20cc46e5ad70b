"""The agent `acp` with a stub in the place of a coding agent."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, get_args

import pytest
from acp.schema import StopReason

from converge.acp import ACPAgent
from converge.app import App
from converge.coordination.approvals import ApprovalRecord, Approvals
from converge.coordination.errors import ApprovalRefused
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.store import Store
from converge.core.task import Task, TaskState
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.runtime.errors import ConfigError
from converge.runtime.loop import AgentRuntime
from tests.e2e.conftest import is_alive
from tests.mcp.conftest import eventually
from tests.mcp.serving import command

STUB = ["-I", "-S", str(Path(__file__).with_name("stub_agent.py"))]
linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux finds processes that have left their group")


class Team:
    def __init__(self, folder: Path, store: Store, stack: AsyncExitStack) -> None:
        self.folder, self.stack = folder, stack
        self.tasks, self.approvals = TaskManager(store), Approvals(store)

    async def add(self, **options: Any) -> AgentRuntime:
        agent = ACPAgent(Identity.generate(), **{"command": sys.executable, "args": STUB, "cwd": self.folder} | options)
        runtime = AgentRuntime(agent, LocalTransport(agent.id, LocalTransportRegistry()), task_manager=self.tasks)
        return await self.stack.enter_async_context(runtime)

    def submit(self, objective: str, **constraints: Any) -> str:
        return self.tasks.submit(Task(objective=objective, constraints=constraints))

    async def ended(self, task_id: str) -> Task:
        return await self.tasks.wait_async(task_id, 60)

    async def request(self, attempt: int = 1) -> ApprovalRecord:
        await eventually(lambda: [each.attempt for each in self.approvals.waiting()] == [attempt])
        return self.approvals.waiting()[0]

    def pids(self) -> list[int]:
        """The reaper, the stub and its daemon, for each attempt."""
        return [*map(int, (self.folder / "pids").read_text().split())]


@pytest.fixture
async def team(tmp_path: Path) -> AsyncIterator[Team]:
    async with AsyncExitStack() as stack:
        yield Team(tmp_path, stack.enter_context(SQLiteStore(tmp_path / "team.db", durability="process")), stack)


@pytest.mark.quick
async def test_two_agents_do_ten_tasks_once_each(team: Team) -> None:
    await asyncio.gather(team.add(), team.add())
    done = await asyncio.gather(*(team.ended(team.submit(f"note {number}")) for number in range(10)))
    assert [task.result for task in done] == [f"noted {number}" for number in range(10)]
    assert sorted((team.folder / "notes").read_text().split()) == [*"0123456789"]


async def test_tasks_on_the_same_paths_take_turns_and_use_up_no_attempt(tmp_path: Path) -> None:
    log: list[str] = []

    class Preparing(ACPAgent):
        async def work(self, task: Task) -> Any:
            log.append("begins")
            await super().work(task)
            log.append("ends")

    app = App("memory")
    coders = [app.add(name, Preparing, command=sys.executable, args=STUB, cwd=tmp_path) for name in ("one", "two")]

    @app.task
    async def fix(number: int, paths: list[str]) -> None:  # it is held with the same paths meanwhile
        await coders[number % 2].options(retries=0).ask("note it", paths=paths)

    async with app:
        await asyncio.gather(*(fix.submit(number, ["src/"]) for number in range(6)))
    assert log == ["begins", "ends"] * 6


@pytest.mark.quick
async def test_a_task_waits_for_the_paths_of_another_coding_agent_and_lets_others_pass(team: Team) -> None:
    team.tasks.submit(Task("held", inputs={"paths": ["src"]}))
    team.tasks.claim("codex", "held")
    await team.add()
    for name, path in {"same": "src/a.py", "other": "docs", "invalid": "/etc"}.items():
        team.tasks.submit(Task(name, objective=f"note {name}", inputs={"paths": [path]}))
    assert "must be relative to the repository" in str((await team.ended("invalid")).error)
    await team.ended("other")
    await eventually(lambda: "paths that task held is using" in [each.reason for each in team.tasks.history("same")])
    assert (team.folder / "notes").read_text().split() == ["other"]
    team.tasks.report("codex", "held", None)
    assert (await team.ended("same")).result == "noted same"


async def test_the_result_is_the_last_message_alone_and_whole(team: Team) -> None:
    await team.add()
    for objective in ("say Hm 1, say Do 2, say ne 2", "say Do 1, call, say ne 1"):
        assert (await team.ended(team.submit(objective))).result == "Done"


async def test_a_result_that_is_too_long_fails_and_the_work_is_not_repeated(team: Team) -> None:
    await team.add()
    assert (await team.ended(team.submit("call, ramble 200000"))).result == "x" * 200_000
    assert (await team.ended(team.submit("call, ramble 200001, call, say Done 1"))).result == "Done"
    task = await team.ended(team.submit("call, ramble 200001"))
    assert (task.state, task.attempt) == (TaskState.FAILED, 1)
    assert "more than 200,000 characters" in str(task.error)


@pytest.mark.soak
async def test_only_a_turn_that_has_ended_gives_a_result(team: Team) -> None:
    await team.add()
    ended = {reason: await team.ended(team.submit(f"note x, stop {reason}")) for reason in get_args(StopReason)}
    assert [reason for reason, task in ended.items() if task.state == TaskState.COMPLETED] == ["end_turn"]


async def test_it_gets_the_task_and_its_options_and_nothing_else(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STORE_PASSWORD", "s3cret")
    await team.add(instructions="print 5 3, describe", mode="careful", env={"MODEL": "small"})
    task = await team.ended(team.tasks.submit(Task(objective="Fix it", inputs={"issue": 7})))
    prompt, mode, env, file_error = json.loads(str(task.result))
    assert prompt == 'print 5 3, describe\n\nFix it\n\n{\n  "issue": 7\n}'
    assert (mode, env["MODEL"], file_error) == ("careful", "small", -32601)
    assert "STORE_PASSWORD" not in env


def modes(*names):
    return {"modes": {"currentModeId": "auto", "availableModes": [{"id": name, "name": name} for name in names]}}


def mode_option(*names, is_grouped=False):
    values = [{"value": name, "name": name} for name in names]
    groups = [{"group": value["name"], "name": "Group", "options": [value]} for value in values]
    option = {"id": "how", "name": "How", "category": "mode", "type": "select", "currentValue": "auto"}
    model = option | {"id": "model", "category": "model", "options": [{"value": "default", "name": "Default"}]}
    return {"configOptions": [model, option | {"options": groups if is_grouped else values}]}


@pytest.mark.parametrize(
    ("opened", "given", "expected"),
    [
        (modes("auto", "ask", "default"), None, "default"),
        (modes("auto", "ask", "read-only"), None, "read-only"),
        (modes("auto", "default") | mode_option("auto", "default"), None, "how=default"),
        (mode_option("auto", "ask", is_grouped=True), None, "how=ask"),
        (mode_option("auto", "default"), "auto", "how=auto"),
        ({}, None, "auto"),
    ],
)
async def test_it_is_put_into_the_mode_that_asks_unless_another_is_named(team, opened, given, expected):
    await team.add(mode=given, env={"OPENED": json.dumps(opened)})
    task = await team.ended(team.submit("describe"))
    assert json.loads(task.result)[1] == expected


@pytest.mark.parametrize(
    ("opened", "given", "said"),
    [
        (modes("build", "plan"), None, "set the option mode to one of build, plan"),
        (modes("default", "careful"), "carful", "has no mode 'carful'; choose one of default, careful"),
        (mode_option("auto", "default"), None, "was put into the mode 'default', but reports 'auto'"),
    ],
)
async def test_without_the_right_mode_the_task_fails_before_the_prompt_and_is_not_retried(team, opened, given, said):
    await team.add(mode=given, env={"OPENED": json.dumps(opened), "STUCK": "1"})
    task = await team.ended(team.submit("note prompted", max_retries=2))
    assert (task.state, task.attempt) == (TaskState.FAILED, 1)
    assert said in task.error
    assert not (team.folder / "notes").exists()


@pytest.mark.quick
@pytest.mark.parametrize(("answer", "result"), [("approve", "allow_once"), ("deny", "reject_once")])
async def test_a_person_sees_and_answers_what_is_not_allowed_in_advance(team: Team, answer: str, result: str) -> None:
    await team.add(allow=["read"])
    task_id = team.submit("ask read, ask execute")
    request = await team.request()
    assert request.task_id == task_id
    assert all(shown in str(request.decision) for shown in ("execute", "git push"))
    getattr(team.approvals, answer)(request.id, by="ann")
    assert (await team.ended(task_id)).result == result


async def test_stopping_at_a_denial_fails_the_task_for_good(team: Team) -> None:
    await team.add()
    task_id = team.submit("ask execute silently", max_retries=3)
    team.approvals.deny((await team.request()).id, by="ann", reason="not today")
    assert "without permission for 'Push': ann denied it: not today" in str((await team.ended(task_id)).error)


async def test_nothing_is_allowed_for_ever(team: Team) -> None:
    await team.add(allow=["edit"])
    assert (await team.ended(team.submit("ask edit forever"))).result == "cancelled"


@pytest.mark.soak
async def test_waiting_for_a_person_is_not_silence(team: Team) -> None:
    await team.add(idle_timeout_sec=2)
    task_id = team.submit("ask execute")
    request = await team.request()
    await asyncio.sleep(3)
    team.approvals.approve(request.id, by="ann")
    assert (await team.ended(task_id)).result == "allow_once"


@pytest.mark.parametrize(
    ("objective", "options", "said"),
    [
        ("crash", {"env": {"API_KEY": "s3cret"}}, "exited before it finished; exit code 1; stderr: *** has no credit"),
        pytest.param("login", {}, "Authentication required; log in with the program itself", marks=pytest.mark.soak),
        ("note half, stop max_tokens", {}, "stopped early (max_tokens): noted half"),
        pytest.param("stop nonsense", {}, "sent an invalid PromptResponse", marks=pytest.mark.soak),
        pytest.param("print 3 200", {}, "not ACP; check command and args; stdout: xxx", marks=pytest.mark.soak),
        pytest.param("print 17000000 1", {}, "sent a message of more than", marks=pytest.mark.soak),
        ("x", {"command": "yes", "args": []}, "yes printed 100 lines"),
        ("hang once", {"idle_timeout_sec": 0.05}, "was silent for 0.05 s"),
        ("x", {"command": "sleep", "args": ["60"], "start_timeout_sec": 0.05}, "sleep was not ready after 0.05 s"),
    ],
)
async def test_its_failure_is_that_of_the_task(team: Team, objective: str, options: dict[str, Any], said: str) -> None:
    await team.add(**options)
    task = await team.ended(team.submit(objective))
    assert task.state is TaskState.FAILED
    assert said in str(task.error)


@pytest.mark.parametrize("option", ["command", "cwd"])
async def test_a_missing_program_or_folder_fails_the_start(team: Team, option: str) -> None:
    with pytest.raises(ConfigError, match=r"missing'? not found"):
        await team.add(**{option: "missing"})


@linux
@pytest.mark.soak
async def test_a_killed_coding_agent_is_replaced_and_leaves_nothing(team: Team) -> None:
    await team.add()
    task_id = team.submit("daemon, hang once, note done", max_retries=1)
    await eventually((team.folder / "hung").exists)
    os.kill(team.pids()[1], signal.SIGKILL)
    task = await team.ended(task_id)
    assert (task.result, task.attempt) == ("noted done", 2)
    assert not any(map(is_alive, team.pids()))


@linux
@pytest.mark.soak
async def test_the_coding_agent_and_its_attempt_end_with_the_reaper(team: Team) -> None:
    await team.add()
    task_id = team.submit("daemon, hang once")
    await eventually((team.folder / "hung").exists)
    reaper, stub, daemon = team.pids()
    try:
        os.kill(reaper, signal.SIGKILL)
        assert "exited before it finished" in str((await team.ended(task_id)).error)
        assert not is_alive(stub)
    finally:
        os.kill(daemon, signal.SIGKILL)


@linux
async def test_an_attempt_that_lost_its_task_is_ended_and_a_late_approval_is_refused(team: Team) -> None:
    await team.add()
    task_id = team.submit("daemon, ask execute, note pushed")
    first = await team.request()
    team.tasks.revoke_claim(task_id, by="ann")
    second = await team.request(attempt=2)
    assert not any(map(is_alive, team.pids()[:3]))
    with pytest.raises(ApprovalRefused):
        team.approvals.approve(first.id, by="ann")
    team.approvals.approve(second.id, by="ann")
    assert (await team.ended(task_id)).attempt == 2
    assert (team.folder / "notes").read_text() == "pushed\n"


@linux
async def test_a_stop_ends_even_a_stubborn_agent_and_another_takes_over(team: Team) -> None:
    first = await team.add()
    task_id = team.submit("stubborn, daemon, hang once")
    await eventually((team.folder / "hung").exists)
    await first.stop()
    assert not any(map(is_alive, team.pids()))
    second = await team.add()
    task = await team.ended(task_id)
    assert (task.state, task.assigned_to) == (TaskState.COMPLETED, second.agent.id)


@pytest.mark.soak
@linux
async def test_nothing_survives_a_run_that_is_killed(team: Team) -> None:
    config = team.folder / "converge.toml"
    config.write_text(
        '[store]\nuse = "sqlite"\npath = "team.db"\n[approvals]\nneeds = 2\n'
        f'[[agents]]\nuse = "acp"\ncommand = "{sys.executable}"\nargs = {json.dumps(STUB)}\n'
    )
    team.submit("daemon, ask execute, hang once")
    run = await asyncio.create_subprocess_exec(*command("run", config))
    try:
        request = await team.request()
        for person in ("ann", "bob"):
            team.approvals.approve(request.id, by=person)
        await eventually((team.folder / "hung").exists)
    finally:
        run.kill()
        await run.wait()
    await eventually(lambda: not any(map(is_alive, team.pids())))


@pytest.mark.parametrize(("grant", "reason"), [({"may": {}}, "cannot check"), ({"until": 1}, "has expired")])
async def test_a_task_with_may_or_an_ended_grant_does_not_begin(team: Team, grant: dict[str, Any], reason: str) -> None:
    await team.add()
    task = await team.ended(team.submit("note 1", grants=[{"to": "coder", "at": 0, "user": "ann"} | grant]))
    assert task.state is TaskState.FAILED
    assert reason in str(task.error)
    assert not (team.folder / "pids").exists()


@pytest.mark.parametrize("is_ignored", [False, True])
async def test_a_task_with_a_budget_begins_only_if_budgets_are_ignored(team: Team, is_ignored: bool) -> None:
    await team.add(ignore_budgets=is_ignored)
    task = await team.ended(team.submit("note 1", budget={"money": 1}))
    assert task.state is (TaskState.COMPLETED if is_ignored else TaskState.FAILED)
    assert ("set the option ignore_budgets" in str(task.error)) is not is_ignored
