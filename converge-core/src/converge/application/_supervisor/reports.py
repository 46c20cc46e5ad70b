"""The reports of child processes: a line of JSON for each numbered request, over a socket."""

import asyncio
import json
import logging
import re
import socket
from typing import Final
lazy from collections.abc import Iterable, Mapping

from converge.application._health import MAX_NAMED, Health, ProcessMonitor, Report, _asked_path
from converge.observability.metrics import Family

REPORT_TIMEOUT_SEC: Final = 0.8
"""A child process that takes longer to report counts as hanging."""

_STORE_METRICS = re.compile(r"(converge)_(needs|tasks|task_oldest_pending_seconds|function_\w+)")
"""Store-wide metrics. Every process reports the same values, so a run shows them once."""
_MAX_LINE_BYTES = 4 * 1024 * 1024
_log = logging.getLogger("converge.application._health")


class ReportClient:
    """Asks one child process for its report. `child_socket` is for the child to inherit."""

    def __init__(self) -> None:
        self._socket, self.child_socket = socket.socketpair()
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._lock = asyncio.Lock()
        self._number = 0

    async def ask(self) -> Report:
        """Return the current report. Raises `TimeoutError` when the process hangs, `EOFError` when it has ended."""
        async with asyncio.timeout(REPORT_TIMEOUT_SEC), self._lock:
            if self._streams is None:
                self._streams = await asyncio.open_connection(sock=self._socket, limit=_MAX_LINE_BYTES)
            reader, writer = self._streams
            self._number += 1
            writer.write(f"{self._number} {_asked_path.get()}\n".encode())
            while line := await reader.readline():
                number, data = json.loads(line)
                if number == self._number:  # else it belongs to a request that has timed out
                    return Report.from_plain(data)
        raise EOFError("the process has ended")

    def close(self) -> None:
        """Close both sockets."""
        self.child_socket.close()
        if self._streams is None:
            self._socket.close()
        else:
            self._streams[1].close()


async def answer_reports(descriptor: int, monitor: ProcessMonitor) -> None:
    """Answer the requests of the parent on the socket `descriptor`, until the parent closes it."""
    reader, writer = await asyncio.open_connection(sock=socket.socket(fileno=descriptor))
    try:
        while line := await reader.readline():
            number, _, path = line.decode().strip().partition(" ")
            _asked_path.set(path or "/metrics")
            report = await monitor.report()
            writer.write(json.dumps([int(number), report.to_plain()]).encode() + b"\n")
            await writer.drain()
    except ConnectionError:
        _log.debug("the parent has closed the connection")
    finally:
        writer.close()


def merge_reports(answers: Mapping[int, Report | str], extra: Iterable[Family] = ()) -> Report:
    """Merge the reports of several processes, keyed by number. A str explains a missing report."""
    reports = {number: answer for number, answer in answers.items() if isinstance(answer, Report)}
    missing = [f"process {number} {answer}" for number, answer in answers.items() if isinstance(answer, str)]
    families: dict[str, Family] = {family.name: family for family in extra}
    for number, report in reports.items():
        for name, kind, series in report.families:
            if _STORE_METRICS.fullmatch(name):
                families.setdefault(name, Family(name, kind, series))
                continue
            known = families.setdefault(name, Family(name, kind, []))
            known.series.extend((tuple(sorted((*labels, ("process", str(number))))), value) for labels, value in series)
    return Report(
        _merged_health([report.health for report in reports.values()], missing),
        _merged_health([report.ready for report in reports.values()], missing),
        [Family(name, kind, sorted(series)) for name, kind, series in sorted(families.values())],
    )


def _merged_health(parts: list[Health], missing: list[str]) -> Health:
    problems = [*missing, *dict.fromkeys(problem for part in parts for problem in part.problems)]
    agents = sum(part.agents for part in parts)
    return Health(not missing and all(part.ok for part in parts), agents, tuple(problems[:MAX_NAMED]))
