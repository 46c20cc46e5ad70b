"""Three machines that run examples/shop, and the builds that are deployed to them."""

import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from textwrap import indent

EXAMPLE = Path(__file__).parents[3] / "examples" / "shop"
RECALL = "@app.step(retries=3)\nasync def recall("
ADDED_STEPS = """\
@app.step(retries=3)
async def insure(number: int) -> None:
    await once("insure", number)


@app.step(retries=3)
async def check_address(number: int) -> None:
    await once("address", number)


"""
CHARGE = "    await charge(number, price)\n"
PACK = "    await pack.submit(tenant, number)\n"
INSURE = '    if changed("insurance"):\n        await insure(number)\n'
PACK_FIRST = f'    if changed("pack first"):\n{indent(PACK + CHARGE, "    ")}    else:\n'
IF_ADDRESS = '    if changed("address"):\n'
BUILDS = [  # each lists its changes to the one before; all are of the kinds that docs/deploys.md allows
    [('"@hourly"', "3")],
    [
        ("Limit, Member", "Limit, Member, changed"),
        (RECALL, ADDED_STEPS + RECALL),
        (PACK, PACK + INSURE),
        ("def charge(number: int, price: int)", 'def charge(number: int, price: int, currency: str = "EUR")'),
        ("    courier: str\n", '    courier: str\n    channel: str = "web"\n'),
        ('"bob": 500', '"bob": 250'),
    ],
    [
        (CHARGE + PACK + INSURE, PACK_FIRST + indent(CHARGE + PACK + INSURE, "    ")),
        ("    if price > 100:\n", IF_ADDRESS + "        await check_address(number)\n    if price > 100:\n"),
        ("    sale = await couriers", IF_ADDRESS + "        await check_address(-number)\n    sale = await couriers"),
        (RECALL, '@app.step(retries=3, name="recall")\nasync def call_back('),
        ("compensate=recall", "compensate=call_back"),
        ("def pack(tenant: str, number: int)", "def pack(tenant: str, number: int, wrapped: bool = False)"),
        ('governance="democratic"', 'governance={"use": "quorum", "quorum": 1.0}'),
        ("You answer the complaints", "You politely answer the complaints"),
    ],
]


def source_of(build, planted):
    source = (EXAMPLE / "shop.py").read_text()
    for old, new in [*(change for changes in BUILDS[: build + 1] for change in changes), *planted]:
        assert source.count(old) == 1, f"the example no longer has {old!r} once"
        source = source.replace(old, new)
    return source


class Machine:
    """A folder with `converge run` in it. Its log is beside the folder, and so outlives an empty disk."""

    def __init__(self, folder, environment, planted):
        self.folder = folder
        self.log = folder.with_suffix(".log")
        self.environment = environment
        self.planted = planted
        self.build = 0
        self.process = None
        self.deaths = {}  # when each process was killed, by pid

    def start(self):
        self.folder.mkdir(exist_ok=True)
        shutil.copy(EXAMPLE / "converge.toml", self.folder)
        shutil.copy(EXAMPLE / "shop_services.py", self.folder / "reliable_services.py")
        shutil.copy(Path(__file__).with_name("unreliable_services.py"), self.folder / "shop_services.py")
        (self.folder / "shop.py").write_text(source_of(self.build, self.planted))
        command = [sys.executable, "-m", "converge.cli", "run", "shop.py", f"--build={self.build}", "--log-level=info"]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                command, cwd=self.folder, env=self.environment, stdout=log, stderr=log, start_new_session=True
            )

    def check(self):
        assert self.process.poll() is None, f"{self.folder.name} has exited with {self.process.returncode}"

    def kill(self):
        if self.process is not None and self.process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.deaths[self.process.pid] = time.time()
            self.process.wait()

    def stop(self):
        self.process.terminate()
        assert self.process.wait(60) == 130, f"{self.folder.name} has stopped with {self.process.returncode}"
