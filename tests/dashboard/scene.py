"""A publisher's last twenty minutes, with something for every page, and a dashboard that serves it."""

import random
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from attrs import evolve

from converge.coordination.approvals import Approvals
from converge.coordination.ballots import PoolBallots
from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import InvokeTool
from converge.core.message import Message
from converge.core.store import Store
from converge.core.task import Task
from converge.dashboard._replay import REPLAY_KEY, summarize
from converge.dashboard._server import Dashboard
from converge.network.nodes import AgentStatus, NodeDirectory, NodeRecord

KEY = "the-key-of-the-tests"
AGENTS = {"editor-1": "edit", "editor-2": "edit", "writer": "write", "clerk": "pay", "mailer": "mail"}


@contextmanager
def serving(store: Store, **options: Any) -> Iterator[str]:
    """The URL of a dashboard that acts as carol."""
    dashboard = Dashboard(store, key=KEY, user="carol", hosts=["dash.example"], **options)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=dashboard.serve, args=[listener])
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/"
        finally:
            dashboard.stop()
            thread.join()


class Past:
    ago = 1200.0

    def time(self) -> float:
        return time.time() - self.ago

    def monotonic(self) -> float:
        return time.monotonic()


def fill(store: Store) -> None:
    clock, dice = Past(), random.Random(1)
    tasks, pools = TaskManager(store, clock=clock), PoolManager(store)

    def submit(task_id: str, kind: str, holder: str | None = None, **fields: Any) -> str:
        fields.setdefault("constraints", {"claim_ttl_sec": 3600})
        tasks.submit(Task(task_id, kind, required_capabilities=[kind], submitted_by="dave", **fields))
        assert holder is None or tasks.claim(holder, task_id)
        return task_id

    for number, (agent, kind) in enumerate(AGENTS.items(), 1):
        clock.ago = 1200
        while clock.ago > (700 if agent == "writer" else 200):
            task_id = submit(f"{kind}-{number}{clock.ago:04.0f}", kind, agent, inputs={"order": dice.randrange(900)})
            clock.ago -= dice.uniform(10, 90)
            if agent == "mailer" and 400 < clock.ago < 650:
                tasks.fail_task(task_id, "SMTP is down", agent_id=agent)
            else:
                tasks.report(agent, task_id, "ok")
            clock.ago -= dice.uniform(10, 40)
    clock.ago = 560
    submit("summary", "write", "writer", inputs={"words": 300})
    clock.ago = 90
    tasks.report("editor-1", submit("book:outline", "edit", "editor-1"), {"chapters": 2})
    parts = [
        submit(f"book:chapter-{n}", "edit", f"editor-{n}", depends_on=["book:outline"], pool_id="editors")
        for n in (1, 2)
    ]
    submit("book:proof", "edit", depends_on=[*parts, submit("book:legal", "review", depends_on=["book:outline"])])
    submit("book:announce", "mail", depends_on=["book:proof"])
    submit("poster", "editt")
    submit("blurb", "edit", pool_id="editors")
    submit("reminder", "mail", "mailer", constraints={"max_retries": 3, "retry_backoff_sec": 900})
    tasks.fail_task("reminder", "mailbox is full", agent_id="mailer")
    payment = InvokeTool("wire_money", {"to": "ACME Printing", "euros": 4200})
    Approvals(store).ask("clerk", payment, task_id=submit("invoice-9", "pay", "clerk"), attempt=1, timeout_sec=3600)

    pools.create_pool({"id": "editors", "governance": "democratic"})
    for agent in ("editor-1", "editor-2", "writer"):
        pools.join_pool(agent, "editors")
    ballots = PoolBallots(pools)
    ballot = ballots.open("editors", ["blue", "red"], question="Which cover?", deadline=time.time() + 3600)
    for agent in ("editor-1", "editor-2"):
        ballots.vote(ballot.id, agent, "blue")

    def status(agent: str) -> AgentStatus:
        task_id, since = next(((task.id, task.claimed_at) for task in tasks.list_held_tasks(agent)), (None, None))
        joined, idle_since = tuple(pools.get_pools_for_agent(agent)), since if agent == "writer" else None
        return AgentStatus(agent, agent, "Worker", (AGENTS[agent],), joined, task_id, since, idle_since)

    for host, agents in (("studio", [*AGENTS][:3]), ("office", [*AGENTS][3:])):
        node = NodeRecord(host, host, 4711, time.time() - 9000, "0.1.0", tuple(map(status, agents)), ttl_sec=3600)
        NodeDirectory(store).write(evolve(node, build="41"))

    message = Message(sender="editor-1", recipient="writer", payload={"text": "How is the summary going?"})
    store.put(REPLAY_KEY, [summarize(message, clock.time())])
    store.put("mail:writer:1", [time.time() + 3600, message.to_bytes()])
    letter: dict[str, Any] = {
        "frame": message.to_bytes(),
        "error": "KeyError: 'title'",
        "failures": 5,
        "since": clock.time(),
    }
    store.put("dead-letter:writer:1", letter)
