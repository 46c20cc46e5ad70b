"""examples/shop does what its README says. tests/e2e/together runs it through faults."""

import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from click.testing import CliRunner

from converge.cli.main import cli
from tests.dashboard.browser import wait_until

BROKEN_WAREHOUSE = """
working = request

async def request(action, subject, detail=None, *, key):
    if (action, subject) == ("ship", 3):
        raise ConnectionError("no van starts")
    await working(action, subject, detail, key=key)
"""


def test_orders_are_delivered_refused_or_refunded_and_a_voucher_waits_for_approval(tmp_path, monkeypatch):
    example = Path(__file__).parents[2] / "examples/shop"
    folder = shutil.copytree(example, tmp_path / "shop", ignore=shutil.ignore_patterns("*.db*", ".converge"))
    (folder / "shop_services.py").write_text((folder / "shop_services.py").read_text() + BROKEN_WAREHOUSE)
    monkeypatch.chdir(folder)

    def converge(*arguments):
        return CliRunner().invoke(cli, arguments)

    def order(number, price):
        inputs = json.dumps({"tenant": "acme", "number": number, "price": price})
        return converge("submit", "order", inputs, "--wait", "60")

    def effects(number):
        with closing(sqlite3.connect("ledger.db")) as ledger:
            return dict(ledger.execute("SELECT action, detail FROM effects WHERE subject = ?", [number]))

    with subprocess.Popen([sys.executable, "-m", "converge.cli", "run", "shop.py"]) as run:
        try:
            wait_until(lambda: "desk" in converge("agents").stdout and (folder / "shop.db").exists())
            courier = json.loads(order(1, 300).stdout)
            assert [order(2, 900).exit_code, order(3, 50).exit_code] == [1, 1]
            converge("submit", "complain", '{"number": 1, "text": "It is broken."}')
            wait_until(lambda: "give_voucher" in converge("approvals", "list").stdout)
            assert "voucher" not in effects(1)
            converge("approvals", "approve", json.loads(converge("approvals", "list", "--json").stdout)[0]["id"])
            wait_until(lambda: {"voucher", "receipt"} <= effects(1).keys())
            wait_until(lambda: "refund" in effects(3))  # the compensations run after the order has failed
        finally:
            run.kill()
    sold = {"decision": "accept", "charge": 300, "pack": "acme", "ship": courier, "receipt": courier, "voucher": None}
    assert effects(1) == sold
    assert effects(2) == {"decision": "reject"}
    assert effects(3) == {"charge": 50, "pack": "acme", "recall": None, "refund": None}
