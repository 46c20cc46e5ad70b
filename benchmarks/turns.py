"""The processor time of a turn with five tool calls, beside the previous release, for each kind of agent.

    python benchmarks/turns.py [--only llm,pydantic_ai,openai_agents,langgraph,chat] [--seconds 45] [--grant] [--small]

The previous release is the newest one in tests/releases. The first run builds it from the git history, into `.bench`.
Both sides use this Python and its libraries, so only Converge differs.

A live process of each release has a worker on SQLite, and a model that is a function. The two take turns at answering
a session of two turns. Two processes of one release differ by a few percent, so new pairs are started until a kind has
had its `--seconds`. The ratio is the mean of the pairs' medians, and is followed by its standard error.

`chat` is an `LLMAgent` without tools, whose sessions have ten turns. It asks a vendor on loopback through OpenAI's SDK.
That vendor runs in the benchmark's own process, so its time does not count.

The last line is JSON.
"""

import argparse
import asyncio
import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path
lazy from collections.abc import Iterator

from _figures import Figure, Measurement, header, report, summary

import converge.app
from converge.extensions.llm import LLMAgent, OpenAIProvider

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT))

from scripts.add_release import export  # noqa: E402  # it needs the path
from tests.releases.agent_kinds import ADD_AGENT  # noqa: E402  # as above
from tests.releases.recorded import PREVIOUS_RELEASE  # noqa: E402  # as above

CALLS_IN_TURN = 5
TURNS_IN_SESSION = 2
TURNS_IN_CHAT = 10
SESSIONS_OF_PAIR = 16
KINDS = [*ADD_AGENT, "chat"]
ANSWER = f"paid {CALLS_IN_TURN}"
GRANT = {"user": "ann", "may": {"pay": {"customer": "ann", "euros": {"max": 50, "total": 1_000}}}}
RELEASE_FOLDER = ROOT / ".bench" / PREVIOUS_RELEASE


async def pay(customer: str, euros: int) -> str:
    """Pay a customer."""
    return f"receipt for {euros} to {customer}"


def decide(results: list[str]) -> str | tuple[str, dict[str, object]]:
    """Return the next call. After the last, answer with the number of those that have paid."""
    if len(results) < CALLS_IN_TURN:
        return "pay", {"customer": "ann", "euros": 1 + len(results)}
    return f"paid {sum('receipt' in result for result in results)}"


async def serve_sessions(kind: str, *, has_grant: bool) -> None:
    """Print where Converge is. Then answer a session for each line of the input, and print the ms of a turn."""
    sys.path.remove(str(ROOT / "benchmarks"))  # its agents.py would hide the Agents SDK
    app = converge.app.App(f"sqlite:{Path.cwd() / 'turns.db'}")
    options = {"budget": {"requests_per_minute": None}} if kind in ("llm", "chat") else {}
    if kind == "chat":
        model = OpenAIProvider("key", "gpt-5.4-mini", base_url=os.environ["VENDOR_URL"])
        agent = app.add("desk", LLMAgent, model, **options)
    else:
        agent = ADD_AGENT[kind](app, "desk", decide, [pay], **options)
    turns = TURNS_IN_CHAT if kind == "chat" else TURNS_IN_SESSION
    if has_grant:
        agent = agent.options(**GRANT)
    async with app.workers():
        await agent.options(session="imports").ask("Pay me.")
        print(converge.app.__file__, flush=True)
        while session := (await asyncio.to_thread(sys.stdin.readline)).strip():
            began = time.process_time()
            for _ in range(turns):
                answer = await agent.options(session=session).ask("Pay me.")
                assert answer == ANSWER, answer
            print(1000 * (time.process_time() - began) / turns, flush=True)


def install_previous_release() -> None:
    """Install its distributions, without their dependencies, into `RELEASE_FOLDER`."""
    RELEASE_FOLDER.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=RELEASE_FOLDER.parent) as folder:
        source, target = Path(folder, "source"), Path(folder, "target")
        export(PREVIOUS_RELEASE, source)
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-index", "--no-build-isolation"]
        subprocess.run([*pip, "--target", target, *source.glob("converge-*")], check=True)
        target.rename(RELEASE_FOLDER)


@contextmanager
def serve_vendor() -> Iterator[None]:
    """Run the vendor of `chat`, whose URL the servers find in their environment."""
    from converge.testing.llm import Answer
    from tests.llm.providers.strict_vendors import OpenAIChat  # here, because the measured servers do not need it

    with OpenAIChat(lambda _prompt: Answer(ANSWER)) as vendor:
        os.environ["VENDOR_URL"] = vendor.root + vendor.path
        yield


@contextmanager
def start_server(arguments: list[str], *, is_previous: bool, script: str = __file__) -> Iterator[subprocess.Popen[str]]:
    """Run `script` with one release, in a folder of its own."""
    command = [sys.executable, script, *arguments]
    with tempfile.TemporaryDirectory() as folder:
        environment = os.environ | {
            "CONVERGE_RUN__STATE": folder,
            "PYTHONPATH": str(RELEASE_FOLDER) if is_previous else "",
            "PYTHONDONTWRITEBYTECODE": "",  # or most of the time goes into compiling the frameworks
        }
        pipe = subprocess.PIPE
        with subprocess.Popen(command, cwd=folder, env=environment, stdin=pipe, stdout=pipe, text=True) as server:
            yield server


def read_line(server: subprocess.Popen[str]) -> str:
    """Return the next line that a server prints."""
    assert server.stdout is not None
    if line := server.stdout.readline():
        return line
    raise RuntimeError(f"a server has ended with {server.wait()}; its error is above")


def check_release(server: subprocess.Popen[str], *, is_previous: bool) -> None:
    """Read the first line of a server, which says where Converge is. Raises `RuntimeError` for the wrong release."""
    location = Path(read_line(server).strip())
    if location.is_relative_to(RELEASE_FOLDER) != is_previous:
        raise RuntimeError(f"a server has imported the wrong release: {location}")


def measure_pair(arguments: list[str], sessions: int) -> tuple[float, float, float]:
    """Return the medians of two new processes: the ms of a turn now, those in the previous release, and the ratio."""
    with start_server(arguments, is_previous=False) as present, start_server(arguments, is_previous=True) as previous:
        taken: dict[subprocess.Popen[str], list[float]] = {present: [], previous: []}
        for server in taken:
            check_release(server, is_previous=server is previous)
        for number in range(sessions):
            for server in (present, previous) if number % 2 else (previous, present):
                print(f"session {number}", file=server.stdin, flush=True)
                taken[server].append(float(read_line(server)))
    ratio = statistics.median(now / before for now, before in zip(taken[present], taken[previous], strict=True))
    return statistics.median(taken[present]), statistics.median(taken[previous]), ratio


def measure(kinds: list[str], seconds: float, sessions: int, *, has_grant: bool) -> Iterator[Figure | Measurement]:
    """Yield the ratio of each kind of agent, and its standard error."""
    for kind in kinds:
        arguments = ["--serve", kind, *(["--grant"] if has_grant else [])]
        deadline = time.monotonic() + seconds
        pairs = [measure_pair(arguments, sessions)]
        while time.monotonic() < deadline:
            pairs.append(measure_pair(arguments, sessions))
        now, before, ratios = zip(*pairs, strict=True)
        yield Figure(f"ms of a turn, {kind} / the previous release", *map(statistics.mean, (now, before, ratios)))
        if len(ratios) > 1:
            error = statistics.stdev(ratios) / math.sqrt(len(ratios))
            yield Measurement(f"standard error in percent, {kind}", 100 * error)


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", default=",".join(KINDS), help=f"some of {','.join(KINDS)}")
    parser.add_argument("--seconds", type=float, default=45, help="how long to measure each kind")
    parser.add_argument("--grant", action="store_true", help="give each turn a grant with a total")
    parser.add_argument("--small", action="store_true", help="small sizes, to try the script")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        asyncio.run(serve_sessions(options.serve, has_grant=options.grant))
        return 0
    kinds = options.only.split(",")
    if unknown := {*kinds} - {*KINDS}:
        parser.error(f"unknown: {', '.join(unknown)}")
    if not RELEASE_FOLDER.exists():
        install_previous_release()
    seconds, sessions = (0, 4) if options.small else (options.seconds, SESSIONS_OF_PAIR)
    load = os.getloadavg()[0]
    print(header(""))
    with serve_vendor():
        results = report("turns", measure(kinds, seconds, sessions, has_grant=options.grant))
    return summary("turns", results, release=PREVIOUS_RELEASE, grant=options.grant, small=options.small, load=load)


if __name__ == "__main__":
    sys.exit(main())
