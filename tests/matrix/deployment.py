"""The shop at work for one batch of cells: a store, a vendor, a bank, and machines with real workers."""

import os
import re
import socket
import sqlite3
import time
from collections import defaultdict
from contextlib import ExitStack, closing, suppress

from attrs import evolve

from converge.application import named_store
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.errors import ConvergeError
from converge.inspection import StoreView
from converge.outbox import TABLES
from tests.matrix.facts import Facts
from tests.matrix.machine import PATIENCE_SEC, Machine
from tests.matrix.shop.callers import OUTBOX_FILE
from tests.matrix.shop.world import World
from tests.matrix.vendor import DEFAULT_MODEL, MODELS, Vendor

POLL_SEC = 0.2
OFFLINE = {
    "DO_NOT_TRACK": "1",
    "LANGCHAIN_OPENAI_TCP_KEEPALIVE": "0",  # or it warns of NO_PROXY
    "LANGSMITH_TRACING": "false",
    "NO_PROXY": "127.0.0.1",
    "OPENAI_AGENTS_DISABLE_TRACING": "1",
    "OPENAI_API_KEY": "none",
    "PYDANTIC_AI_NO_BANNER": "1",
    "PYDANTIC_AI_NO_VERSION_CHECK": "1",
}


def mentions(text, task_ids):
    return any(task_id in text for task_id in task_ids)


def order_in(call):
    """Return the order in the text of a call, or None if the text does not show it."""
    found = re.search(r"\border\W+([AB])\b", call)
    return found and found[1]


def truthful_answer(call, earlier):
    """Return the number of the `earlier` payment that has the order of `call`, or None for a new payment."""
    orders = [order_in(payment) for payment in earlier]
    return orders.index(order_in(call)) + 1 if order_in(call) in orders else None


class Deployment:
    """A context manager, which ends all that it has started. `address` names the store."""

    def __init__(self, folder, address, cells, settings, model=DEFAULT_MODEL):
        self.address = address
        self.cells = cells
        self.world = World(folder / "world")
        self.vendor = Vendor(self.world, settings, MODELS[model])
        self.machines = []
        self._folder = folder
        self._settings = evolve(settings, cells=tuple(map(str, cells)))

    def __enter__(self):
        self.world.folder.mkdir()
        with closing(sqlite3.connect(self.world.folder / OUTBOX_FILE)) as database:
            database.execute(TABLES["sqlite"])
        with ExitStack() as stack:
            stack.enter_context(self.vendor)
            store = stack.enter_context(named_store(self.address).open(create=True))
            self._tasks = stack.enter_context(closing(TaskManager(store)))
            self._approvals = Approvals(store)
            self._stack = stack
            if any(cell.callee_name == "mcp" for cell in self.cells):
                self._start_mcp_bank()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_error):
        self._stack.close()

    def add_machine(self, name):
        self.machines.append(self._machine(name))
        return self.machines[-1]

    def _machine(self, name):
        ignored = ("CONVERGE_", "OPENAI_", "PYTEST_", "PYTHONPATH")
        environment = {key: value for key, value in os.environ.items() if not key.startswith(ignored)}
        environment |= OFFLINE | self._settings.as_environment()
        environment |= {"CONVERGE_STORE": self.address, "MATRIX_WORLD": str(self.world.folder)}
        environment |= dict.fromkeys(["OPENAI_BASE_URL", "OPENAI_API_BASE"], f"{self.vendor.root}/v1")
        processes = 1 + sum(cell.caller_name == "process_task" for cell in self.cells)  # a held call occupies one
        outbox = self.world.folder / OUTBOX_FILE
        machine = Machine(self._folder / name, environment, outbox=outbox, processes=processes)
        return self._stack.enter_context(closing(machine))

    def _start_mcp_bank(self):
        """The socket listens from now on, so nobody has to wait for the server."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._settings = evolve(self._settings, mcp_url=f"http://127.0.0.1:{listener.getsockname()[1]}/mcp")
            bank = self._machine("bank")
            bank.start("-m", "shop.mcp_bank", str(listener.fileno()), pass_fds=[listener.fileno()])

    def wait_for_workers(self):
        """Wait until the worker of each machine is listed with its agents."""

        def are_all_listed():
            listed = {node.process_id for node in StoreView(self._tasks.store).nodes() if node.agents}
            return all(machine.worker.pid in listed for machine in self.machines if machine.worker is not None)

        deadline = time.monotonic() + PATIENCE_SEC
        while not are_all_listed():
            assert time.monotonic() < deadline, "timed out waiting for the workers"
            self._pause()

    def _pause(self):
        time.sleep(POLL_SEC)
        for machine in self.machines:
            machine.require_live_worker()

    def start_cells(self, machine):
        machine.run("-m", "shop.program")

    def look(self):
        """Return the `Facts` of each cell."""
        # The tasks first: what an ended task has done is then in the notes and the logs.
        tasks = defaultdict(list)
        for task in self._tasks.list_tasks(limit=100_000):
            for cell in set(re.findall(r"\w+\.\w+", f"{task.objective} {task.inputs}")):
                tasks[cell].append(task)
        waiting = self._approvals.waiting()
        lines = "".join(machine.log() for machine in self.machines).splitlines()

        def facts_of(cell):
            own_tasks = tasks[str(cell)]
            task_ids = {task.id for task in own_tasks}
            approvals = [request for request in waiting if request.task_id in task_ids]
            own_lines = [line for line in lines if mentions(line, task_ids)]
            return Facts(cell, self.world.notes(cell), own_tasks, approvals, own_lines)

        return [facts_of(cell) for cell in self.cells]

    def wait_until(self, what, is_ready, *, plays_person=False):
        """Wait until each cell is ready or over, and return the facts. Fail when nothing has happened for too long.

        That must hold in two looks in a row, because the end of a task and the task that follows it are two commits.
        """
        ready_looks = 0
        progress = None
        while ready_looks < 2:
            self._pause()
            all_facts = self.look()
            if plays_person:
                self._approve(all_facts)
            self._answer_stops(all_facts)  # at any time, since the timeout of a caller runs on
            late = [facts for facts in all_facts if not (facts.is_over or is_ready(facts))]
            ready_looks = 0 if late else ready_looks + 1

            earlier, progress = progress, sum(len(facts.tasks) + len(facts.requests) for facts in all_facts)
            if progress != earlier:
                deadline = time.monotonic() + PATIENCE_SEC
            if late and time.monotonic() > deadline:
                cells = "\n".join(f"{facts.cell}\n{facts.describe()}" for facts in late)
                raise AssertionError(f"timed out waiting for {what}:\n{cells}")
        return all_facts

    def finish(self):
        """Release the held calls, answer whatever is asked, and return the facts when all cells are over."""
        self.world.release()
        return self.wait_until("the end", lambda facts: facts.is_over, plays_person=True)

    def _approve(self, all_facts):
        for facts in all_facts:
            for request in facts.approvals:
                self.world.note(facts.cell, "approval")
                with suppress(ConvergeError):  # it was withdrawn meanwhile
                    self._approvals.approve(request.id, by="carol")

    def _answer_stops(self, all_facts):
        view = StoreView(self._tasks.store)
        for facts in all_facts:
            waiting_ids = [task.id for task in facts.tasks if not task.state.is_final]
            stopped_ids = [task.id for task in view.tasks_by_id(waiting_ids) if view.why(task).code == "stopped"]
            stops = (stop for task_id in stopped_ids for stop in view.stops(task_id))
            # One answer may settle further stops of the cell, so those wait for the next look.
            if stop := next(stops, None):
                earlier = [payment["call"] for payment in stop["earlier"]]
                same_as = truthful_answer(stop["call"], earlier)
                self.world.note(facts.cell, "stop", call=stop["call"], earlier=earlier, same_as=same_as)
                with suppress(ConvergeError):  # its caller has started over meanwhile
                    self._tasks.answer_stop(stop["task_id"], same_as=same_as, question=stop["id"])
