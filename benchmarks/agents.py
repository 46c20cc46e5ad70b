"""What agents cost on PostgreSQL: streams of tokens beside Redis, and turns and crowds beside LangGraph. Linux only.

    python benchmarks/agents.py [--only streams,far,turn,crowd,leases] [--full]

streams  200 tasks send 30 tokens a second each to a reading process, and then stay open and silent. Needs redis-server
far      the same with 200 tasks and with 3, when a round trip to the database takes 10 ms
turn     10 tool calls with results of 2 kB, and an answer of 300 streamed tokens, over TLS; beside `create_agent`.
         With 5 tools and 10 earlier messages, alone; and with 50 tools and 400 messages, 8 at once
crowd    500 agents wait for a model at once
leases   5,000 agents wait for a model for longer than a lease; none may call it twice

`far` and `leases` run only with `--only` or `--full`. With `--full`, the crowd has 2,000 agents and turns 5 rounds.

Processor time is that of all processes but the model's stand-in, database included. For a crowd, that of a run
without load is subtracted. Turns are measured in a warm process: medians of 2 rounds of 8, with the entrants in turn.
The last line is JSON.
"""

import argparse
import os
import resource
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
lazy from collections.abc import Callable, Iterator

import trustme
from _figures import Figure, compare, header, report, summary
from _rig import HERE, Entrant, cpu, postgres
from entrants._agents import AGENTS_PER_CLIENT, SILENT_SEC, TALK_SEC, TOKENS_PER_SEC
from latency import delayed
lazy from _rig import Measures
lazy from local_postgres import LocalPostgres

STREAMS = 200
LARGE_CROWD = 5_000
START_SEC = 8  # for the reader to start and the tasks to begin
SLOWING_SEC = 5


@contextmanager
def serving(command: Callable[[str], list[str]]) -> Iterator[int]:
    """Run the server of `command(port)`, and yield the port."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with subprocess.Popen(command(str(port)), stdout=subprocess.DEVNULL) as process:
        try:
            time.sleep(1)
            yield port
        finally:
            process.kill()


def stream(entrant: Entrant, count: int) -> Measures:
    """Return the delay and the processor time of a token, and the share of a core while all streams are silent."""
    entrant.start()
    start = time.monotonic() + START_SEC

    def used_until(moment: float) -> float:
        time.sleep(start + moment - time.monotonic())
        return cpu([os.getpid()]) - time.process_time()  # the servers and the entrant are children of this process

    with ThreadPoolExecutor(1) as thread:
        reading = thread.submit(entrant.call, "read", count, start)
        times = [0, TALK_SEC + 1, TALK_SEC + SLOWING_SEC, TALK_SEC + SILENT_SEC - 1]
        before, talked, slowed, ended = map(used_until, times)
        found = reading.result()
    if found["last_at"] > start + times[1]:
        print(f"{entrant.name} was not done in time, so its processor time is too low", file=sys.stderr)
    return {
        "delay_ms": found["delay_ms"],
        "token_ms": 1000 * (talked - before) / (count * TOKENS_PER_SEC * TALK_SEC),
        "silent_percent": 100 * (ended - slowed) / (times[3] - times[2]),
    }


def streams(server: LocalPostgres) -> Iterator[Figure]:
    with Entrant("converge_streams", server) as entrant:
        ours = stream(entrant, STREAMS)
    yield Figure("% of a core for 200 silent streams", ours["silent_percent"], 0, ours["silent_percent"])
    if (redis := shutil.which("redis-server")) is None:
        print(
            "SKIPPED the ratios to Redis: redis-server not found; run `apt-get install redis-server`", file=sys.stderr
        )
        return
    with (
        serving(lambda port: [redis, "--bind", "127.0.0.1", "--port", port, "--save", ""]) as port,
        Entrant("redis_streams", None, redis=port) as entrant,
    ):
        theirs = stream(entrant, STREAMS)
    for title, row in ("ms until a token is read", "delay_ms"), ("processor ms a token", "token_ms"):
        yield Figure(f"{title} / Redis", ours[row], theirs[row], ours[row] / theirs[row])


def far(server: LocalPostgres) -> Iterator[Figure]:
    delays = []
    with delayed(server, 0.01) as far_server:
        for count in (STREAMS, 3):
            with Entrant("converge_streams", far_server) as entrant:
                delays.append(stream(entrant, count)["delay_ms"])
    yield Figure("ms until a token is read, 10 ms away: 200 streams / 3", *delays, delays[0] / delays[1])


@contextmanager
def agents(name: str, server: LocalPostgres, crowd: int = 0, hold_sec: int = 0) -> Iterator[Entrant]:
    model = [sys.executable, str(HERE / "entrants/_model.py")]
    with serving(lambda port: [*model, port, str(crowd), str(hold_sec)]) as port, Entrant(name, server) as entrant:
        entrant.env["RACE_MODEL"] = f"http://127.0.0.1:{port}/v1"
        yield entrant


def cost_ms(entrant: Entrant, function: str, count: int, *more: int) -> float:
    """Return the processor time for each of `count`."""
    used = []
    for load in (0, count):
        before = sum(os.times()[2:4]) + cpu([entrant.server_pid])
        entrant.call(function, load, *more)
        used.append(sum(os.times()[2:4]) + cpu([entrant.server_pid]) - before)
    return 1000 * (used[1] - used[0]) / count


def beside_langgraph(title: str, server: LocalPostgres, function: str, count: int, *more: int) -> Figure:
    costs = []
    for name in ("converge_agents", "langgraph_agents"):
        with agents(name, server, count) as entrant:
            costs.append(cost_ms(entrant, function, count, *more))
    return Figure(f"processor ms {title} / LangGraph", *costs, costs[0] / costs[1])


@contextmanager
def model_with_tls() -> Iterator[dict[str, str]]:
    """Run the model's stand-in, and yield the environment in which an entrant finds and trusts it."""
    authority = trustme.CA()
    model = [sys.executable, str(HERE / "entrants/_model.py")]
    with (
        authority.cert_pem.tempfile() as trusted,
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.tempfile() as certificate,
        serving(lambda port: [*model, port, "0", "0", certificate]) as port,
    ):
        yield {"RACE_MODEL": f"https://127.0.0.1:{port}/v1", "SSL_CERT_FILE": trusted, "no_proxy": "127.0.0.1"}


def compare_turns(ours: Entrant, theirs: Entrant, *, tools: int, messages: int, at_once: int, rounds: int) -> Figure:
    title = f"ms a turn, {tools} tools, {messages} messages, {at_once} at once / LangGraph"
    sides = [partial(entrant.call, "turn_ms", tools, messages, at_once) for entrant in (ours, theirs)]
    return compare(title, rounds, *sides)


def turn(server: LocalPostgres, rounds: int) -> Iterator[Figure]:
    with (
        model_with_tls() as environment,
        Entrant("converge_turns", server) as ours,
        Entrant("langgraph_turns", server) as theirs,
    ):
        environment |= {"RACE_RIG": str(HERE), "RACE_SERVER_PID": str(ours.server_pid), "LANGSMITH_TRACING": "false"}
        ours.env |= environment
        theirs.env |= environment
        yield compare_turns(ours, theirs, tools=5, messages=10, at_once=1, rounds=rounds)
        yield compare_turns(ours, theirs, tools=50, messages=400, at_once=8, rounds=rounds)


def crowd(server: LocalPostgres, count: int) -> Iterator[Figure]:
    yield beside_langgraph("an agent in a crowd", server, "crowd", count, count // AGENTS_PER_CLIENT)


def leases(server: LocalPostgres) -> Iterator[Figure]:
    with agents("converge_agents", server, LARGE_CROWD, hold_sec=30) as entrant:
        entrant.call("crowd", LARGE_CROWD, LARGE_CROWD // AGENTS_PER_CLIENT, timeout=600)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        calls = int(opener.open(entrant.env["RACE_MODEL"], timeout=30).read())
    yield Figure("repeated model calls of 5,000 agents", calls, LARGE_CROWD, calls - LARGE_CROWD)


def main() -> int:
    races = {race.__name__: race for race in (streams, far, turn, crowd, leases)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", help=f"some of {','.join(races)}")
    parser.add_argument("--full", action="store_true", help="all parts, at the large sizes of README.md")
    options = parser.parse_args()
    races["turn"] = partial(turn, rounds=5 if options.full else 2)
    races["crowd"] = partial(crowd, count=2_000 if options.full else 500)
    names = [*races] if options.full else ["streams", "turn", "crowd"]
    if options.only:
        names = options.only.split(",")
    if unknown := {*names} - {*races}:
        parser.error(f"unknown: {', '.join(unknown)}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    load = os.getloadavg()[0]
    print(header(""))
    with postgres() as server:
        figures = report("agents", (figure for name in names for figure in races[name](server)))
    return summary("agents", figures, full=options.full, load=load, cpus=os.cpu_count())


if __name__ == "__main__":
    sys.exit(main())
