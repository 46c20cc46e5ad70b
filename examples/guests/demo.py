"""Types the commands of a depot and its guests, in a temporary copy of this folder, and checks each result."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

PATIENCE_SEC = 60
PARCEL = '{"parcel": "books", "kg": 2}'
OFFERS = "--offer bike --offer negotiate"


def expect(is_met: bool, what: str) -> None:
    if not is_met:
        sys.exit(f"The demo has failed: expected {what}.")


def explain(text: str) -> None:
    print(f"\n# {text}")


class Terminal:
    """Runs commands in the folder of one party. `cleanup` stops those that still run."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self._cleanup = cleanup
        # Settings of your own must not lead the demo to a real store.
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("CONVERGE_")}

    def start(self, command: str) -> subprocess.Popen[str]:
        """Leave a command running in the background."""
        print(f"{self.folder.name}$ {command} &")
        return self._spawn(command)

    def run(self, command: str, *, exit_code: int = 0) -> str:
        """Show a command and its output, and return the output."""
        print(f"{self.folder.name}$ {command}")
        output = finish(self._spawn(command), exit_code)
        print(output, end="")
        return output

    def save(self, command: str, file: Path) -> None:
        """Show a command, and write its output to a file."""
        print(f"{self.folder.name}$ {command} > {os.path.relpath(file, self.folder)}")
        file.write_text(finish(self._spawn(command)))

    def query(self, command: str) -> Any:  # noqa: ANN401  # JSON
        """Return the JSON that a command prints, without showing it."""
        return json.loads(finish(self._spawn(command)))

    def _spawn(self, command: str) -> subprocess.Popen[str]:
        program, *arguments = shlex.split(command)
        start = [sys.executable, "-m", "converge.cli"] if program == "converge" else [program]
        process = subprocess.Popen(  # noqa: S603  # our own commands
            [*start, *arguments],
            cwd=self.folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._cleanup.push(partial(stop, process))
        return process


def finish(process: subprocess.Popen[str], exit_code: int = 0) -> str:
    """Wait for a process to end with this exit code, and return the rest of its output."""
    output, _ = process.communicate(timeout=PATIENCE_SEC)
    expect(process.returncode == exit_code, f"the exit code {exit_code}, not {process.returncode}, after\n{output}")
    return output


def stop(process: subprocess.Popen[str], error: type[BaseException] | None, *_: object) -> None:
    """End a process. If the demo has failed, show what that process has printed in the background."""
    with process:
        if process.stdout is None or process.stdout.closed:  # `finish` has read it all
            return
        process.terminate()
        try:
            output = process.communicate(timeout=10)[0]
        except subprocess.TimeoutExpired:
            process.kill()
            output = process.communicate()[0]
        if error not in (None, KeyboardInterrupt):
            print(output, end="")


def read_id(process: subprocess.Popen[str]) -> str:
    """Show the output of a gateway or a guest up to the id of its key, and return that id."""
    for line in process.stdout or ():
        print(line, end="")
        if " id is " in line:
            return line.split()[-1]
    sys.exit("The demo has failed: the command has ended.")


def wait_until_connected(depot: Terminal) -> None:
    """An auction does not wait for a guest that is away."""
    deadline = time.monotonic() + PATIENCE_SEC
    while any(guest["state"] != "connected" for guest in depot.query("converge guests list --json")):
        expect(time.monotonic() < deadline, "all guests to connect")


def change_one_character(file: Path, name: str) -> None:
    """Change a character in the middle of the first answer in a file of receipts."""
    text = file.read_text()
    answer = json.loads(text)["receipts"][0]["answer"]
    place = text.index(answer) + answer.rindex(".") - 10
    other = "B" if text[place] == "A" else "A"
    file.with_name(name).write_text(text[:place] + other + text[place + 1 :])
    explain(f"{name} is {file.name} with one character of a signed bid changed, from {text[place]} to {other}.")


def play(depot: Terminal, courier: Terminal, drone: Terminal | None, auditor: Terminal) -> None:
    explain("The depot runs a gateway, and its app.")
    host_id = read_id(depot.start("converge guests serve --listen 127.0.0.1:0"))
    depot.start("converge run depot.py")

    explain("It invites the courier, who joins with an ordinary app and a store of its own.")
    invitation = depot.run("converge guests invite courier --may work --may bid --may vote").strip()
    visit = courier.start(f"converge guests join courier.py '{invitation}' {OFFERS}")
    courier_id = read_id(visit)

    if drone is None:
        explain("Node 26 or newer is not installed, so the drone, a guest in JavaScript, stays away.")
    else:
        explain("The drone is a guest in JavaScript.")
        invitation = depot.run("converge guests invite drone --may work --may bid --may vote").strip()
        read_id(drone.start(f"node ../guest.mjs '{invitation}'"))
    wait_until_connected(depot)

    explain("An auction: the lowest bid wins, and the winner does the work.")
    shipped = json.loads(depot.run(f"converge submit ship '{PARCEL}' --wait"))
    expect(shipped["bids"] == {"van": 9, "courier": 4} | ({"drone": 6} if drone else {}), "a bid from each member")
    expect(shipped["delivered"] == "books, by bike", "the courier to deliver")

    explain("A vote.")
    decided = json.loads(depot.run("""converge submit decide '{"question": "Deliver on Sundays?"}' --wait"""))
    expect(decided["votes"] == {"van": "yes", "courier": "yes"} | ({"drone": "no"} if drone else {}), "all to vote")
    expect(decided["decision"] == "yes", "the majority to win")

    explain("An auditor checks the auction, without a store or a network. The courier has told it the id of its key.")
    depot.save(f"converge guests receipt {shipped['auction']}", auditor.folder / "auction.json")
    keys = f"--host {host_id} --pin courier={courier_id}"
    report = auditor.run(f"converge guests verify auction.json {keys}")
    expect("give courier as the winner, for 4" in report, "the bids to give the same winner")

    change_one_character(auditor.folder / "auction.json", "changed.json")
    report = auditor.run(f"converge guests verify changed.json {keys}", exit_code=1)
    expect("does not match its signature" in report, "the change to be found")

    explain("The depot revokes the courier.")
    depot.run("converge guests revoke courier")
    explain("The courier's process ends, and the next parcel goes to the next best bidder.")
    print(last_words := finish(visit, exit_code=1), end="")
    expect("is revoked" in last_words, "the courier to be told why")
    shipped = json.loads(depot.run(f"converge submit ship '{PARCEL}' --wait"))
    expect(shipped["delivered"] == ("books, by drone" if drone else "books, by van"), "another member to deliver")

    explain("The depot invites the courier back, and they negotiate a contract.")
    invitation = depot.run("converge guests invite courier --may work --may bid --may vote").strip()
    courier_id = read_id(courier.start(f"converge guests join courier.py '{invitation}' {OFFERS}"))
    deal = json.loads(depot.run("converge submit contract --wait"))
    expect(deal["offers"] == [280, 380, 300, 340], "them to meet at 340 euros")

    explain("One receipt has the depot's signature on the price, and the courier's on its acceptance.")
    depot.save(f"converge guests receipt {deal['receipt']}", auditor.folder / "deal.json")
    report = auditor.run(f"converge guests verify deal.json --host {host_id} --pin courier={courier_id}")
    expect("courier accepted the terms 340" in report, "the receipt to show the deal")


def has_node() -> bool:
    node = shutil.which("node")
    if node is None:
        return False
    version = subprocess.check_output([node, "--version"], text=True)  # noqa: S603  # prints, say, v26.1.0
    return int(version.removeprefix("v").partition(".")[0]) >= 26


def main() -> None:
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up, as after Ctrl-C
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as cleanup:
        home = Path(temporary, "guests")
        shutil.copytree(Path(__file__).parent, home, ignore=shutil.ignore_patterns(".converge"))
        depot, courier, drone, auditor = (
            Terminal(home / name, cleanup) for name in ("depot", "courier", "drone", "auditor")
        )
        play(depot, courier, drone if has_node() else None, auditor)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
