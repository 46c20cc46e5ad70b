"""Customers, faults and the person on call, in an order that a seed picks."""

import json
import os
import random
import re
import shutil
import sqlite3
import time
from collections import Counter
from contextlib import ExitStack, closing
from datetime import UTC, datetime

from click.testing import CliRunner
from local_postgres import LocalPostgres

from converge.application import named_store
from converge.cli.main import cli
from converge.network.nodes import NodeDirectory
from tests.e2e.together.machines import BUILDS, Machine
from tests.e2e.together.oracle import OPEN, Books

TENANTS = ("acme", "bolt", "core")
PRICES = (20, 50, 80, 150, 200, 300, 900)
TABLES = """
PRAGMA journal_mode = WAL;
CREATE TABLE effects (action, subject, detail, key UNIQUE);
CREATE TABLE calls (action, subject, detail, key, pid, began, ended);
CREATE TABLE outages (action, subject);
"""
FAULTS = {
    "kill": 3,
    "empty_disk": 2,
    "deploy": 3 * (len(BUILDS) - 1),
    "restart_database": 1,
    "pause": 2,
    "cancel": 4,
    "retry": 4,
    "answer": 3,
}


class Storm(ExitStack):
    """One run of the shop in `folder`. `planted` are changes to its source that the oracle should notice."""

    def __init__(self, folder, seed, planted=()):
        super().__init__()
        self.folder = folder
        self.seed = seed
        self.planted = planted
        self.chance = random.Random(seed)
        self.happened = Counter()
        self.orders = {}  # the inputs, by number
        self.complaints = []
        self.answers = {}  # "approve" or "deny", by the id of the approval
        self.paused = []  # the arguments of the pause, and when to end it

    def open(self):
        self.diary = self.enter_context((self.folder / "storm.log").open("w", buffering=1))
        self.server = self.enter_context(LocalPostgres())
        self.ledger = self.enter_context(
            closing(sqlite3.connect(self.folder / "ledger.db", timeout=60, isolation_level=None))
        )
        self.ledger.executescript(TABLES)
        self.store = self.enter_context(named_store(self.server.url).open(create=True))
        self.callback(self.save_store)
        environment = os.environ | {
            "CONVERGE_STORE": self.server.url,
            "SHOP_LEDGER": str(self.folder / "ledger.db"),
            "SHOP_SEED": str(self.seed),
        }
        self.machines = [Machine(self.folder / name, environment, self.planted) for name in ("north", "south", "west")]
        for machine in self.machines:
            self.callback(machine.kill)
            machine.start()
        self.wait_until(lambda: all(map(self.is_up, self.machines)), "the machines")

    def save_store(self):
        with (self.folder / "store.log").open("w") as file:
            for key, value, _ in self.store.changes(0)[1]:
                print(key, json.dumps(value, default=repr), file=file)

    def note(self, *words):
        print(datetime.now(UTC).strftime("%H:%M:%S.%f"), *words, file=self.diary)

    def converge(self, *arguments, refusal=None):
        """Run a command in this process, which saves half a second for each. Returns what it prints.

        It has to succeed, unless all that it refuses matches `refusal`.
        """
        done = CliRunner().invoke(cli, [*map(str, arguments), "--store", self.server.url])
        if "--json" not in arguments:
            self.note("converge", *arguments, "->", done.exit_code, *done.output.split())
        reasons = [line for line in done.output.splitlines() if line.startswith(("Left ", "Error: "))]
        is_excused = refusal and reasons and all(re.search(refusal, line) for line in reasons)
        assert done.exit_code == 0 or is_excused, (arguments, done.output, done.exception)
        return done.stdout

    def is_up(self, machine):
        return machine.process.pid in {node.process_id for node in NodeDirectory(self.store).nodes()}

    def wait_until(self, condition, what, seconds=120):
        end = time.monotonic() + seconds
        while not (found := condition()):
            assert time.monotonic() < end, f"waited {seconds} s for {what}"
            for machine in self.machines:
                machine.check()
            self.resume_due()
            time.sleep(0.05)
        return found

    def wait(self, seconds):
        end = time.monotonic() + seconds
        self.wait_until(lambda: time.monotonic() > end, "time to pass")

    # -- customers

    def place_order(self, price=None, outage=None):
        number = len(self.orders) + 1
        chance = random.Random(f"{self.seed} {number}")
        tenant = chance.choice([TENANTS[0], *TENANTS])
        self.orders[number] = {"tenant": tenant, "number": number, "price": price or chance.choice(PRICES)}
        if outage := outage or chance.choice([None] * 12 + ["charge", "pack", "ship"]):
            self.ledger.execute("INSERT INTO outages VALUES (?, ?)", (outage, number))
        self.converge("submit", "order", json.dumps(self.orders[number]), "--id", f"order-{number:03}")
        return number

    def complain(self):
        number = len(self.complaints) + 1
        self.complaints.append(number)
        inputs = json.dumps({"number": number, "text": "It is broken."})
        self.converge("submit", "complain", inputs, "--id", f"complaint-{number:03}")

    def call_in_flight(self, actions):
        """Wait until a running machine calls one of these services. Returns that machine and the order."""
        next_order = time.monotonic() + 2

        def look():
            nonlocal next_order
            running = {machine.process.pid: machine for machine in self.machines}
            calls = self.ledger.execute("SELECT action, subject, pid FROM calls WHERE ended IS NULL").fetchall()
            if time.monotonic() > next_order:
                next_order = time.monotonic() + 3
                self.place_order(price=50)
            found = [(running[pid], subject) for action, subject, pid in calls if action in actions and pid in running]
            return found and random.Random(self.seed + len(self.orders)).choice(found)

        return self.wait_until(look, f"a call of {actions}")

    # -- faults

    def kill(self, *, keep_disk=True):
        machine, _ = self.call_in_flight(("charge", "pack", "ship", "refund", "recall", "receipt", "voucher"))
        self.wait_until(lambda: self.is_up(machine), "the machine")
        machine.kill()
        self.note("killed", machine.folder.name, machine.process.pid)
        if not keep_disk:
            shutil.rmtree(machine.folder)
        machine.start()

    def empty_disk(self):
        self.kill(keep_disk=False)

    def deploy(self):
        machine = min(self.machines, key=lambda each: each.build)
        self.wait_until(lambda: self.is_up(machine), "the machine")
        machine.stop()
        machine.build += 1
        self.note("deploying build", machine.build, "to", machine.folder.name)
        machine.start()

    def restart_database(self):
        self.call_in_flight(("charge", "pack", "ship"))
        self.server.crash()
        time.sleep(self.chance.uniform(0, 3))
        self.server.start()

    # -- the person on call

    def pause(self):
        tenant = f"tenant={self.chance.choice(TENANTS)}"
        what = self.chance.choice([("order",), ("pack",), ("deliver",), ("desk",), ("pack", "--where", tenant)])
        if all(what != arguments for arguments, _ in self.paused):
            self.converge("pause", *what)
            self.paused.append((what, time.monotonic() + self.chance.uniform(3, 6)))

    def resume_due(self):
        for arguments, end in [*self.paused]:
            if time.monotonic() > end:
                self.converge("resume", *arguments)
                self.paused.remove((arguments, end))
                self.happened["resume"] += 1

    def cancel(self):
        _, number = self.call_in_flight(("charge", "pack", "ship", "refund", "recall"))
        tenant = f"tenant={self.orders[number]['tenant']}"
        self.converge("cancel", "--name", "order", "--where", tenant, "--yes", refusal="~cleanup.*: it cleans up")
        if self.chance.random() < 0.5:
            self.converge("cancel", "--name", "complain", "--where", f"number={self.complaints[-1]}", "--yes")

    def retry(self):
        self.ledger.execute("DELETE FROM outages WHERE subject % 2")  # the others fail for good
        tenant = f"tenant={self.chance.choice(TENANTS)}"
        selectors = [
            ("--name", "order"),
            ("--since", "1h"),
            ("--name", "order", "--cancelled", "--where", tenant),
            ("--since", "1h", "--cancelled"),
        ]
        for selector in self.chance.sample(selectors, 2):
            self.converge("retry", *selector, "--yes", refusal="has a step that undoes it")

    def answer(self):
        for request in json.loads(self.converge("approvals", "list", "--json")):
            verb = "approve" if request["decision"]["params"]["number"] % 3 else "deny"
            self.converge("approvals", verb, request["id"], refusal="expired")  # a cancel may have withdrawn it
            self.answers[request["id"]] = verb

    # -- the whole run

    def rage(self, faults=FAULTS):
        plan = [*Counter(faults).elements()]
        self.chance.shuffle(plan)
        for fault in plan:
            for _ in range(2):
                self.place_order()
            self.complain()
            self.wait(self.chance.uniform(0.2, 1.2))
            self.note("--", fault)
            getattr(self, fault)()
            self.happened[fault] += 1

    def drain(self):
        def is_quiet():
            self.wait(1)
            self.answer()
            return not self.paused and not self.open_tasks()

        try:
            self.wait_until(is_quiet, "the open tasks to end", 180)
        except AssertionError as error:
            error.add_note(self.converge("tasks", "--waiting") + self.converge("tasks", "--running"))
            raise

    def open_tasks(self):
        """Read them all at one moment: a task that moves could slip between a list of waiting and of running ones."""
        tasks = [task for _, task, _ in self.store.changes(0, "task:")[1] if task]
        return [task for task in tasks if task["state"] in OPEN and task["objective"] != "take_stock"]

    def read(self, *arguments):
        return json.loads(self.converge(*arguments, "--json"))

    def settle(self):
        """Let the work end, make sure of the rarer outcomes, and stop the machines. Returns the books."""
        self.drain()
        self.place_order(price=900)
        self.place_order(price=50, outage="ship")
        self.place_order(price=50, outage="ship")
        for _ in range(3):
            self.complain()
        self.drain()
        self.ledger.execute("DELETE FROM outages WHERE subject % 2")
        self.converge("retry", "--name", "order", "--yes")
        self.drain()
        for machine in self.machines:
            machine.stop()
        return Books(self)
