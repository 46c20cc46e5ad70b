"""Ending a process together with everything it has started.

As a script, `python -I -S reaper.py LIFELINE GRACE COMMAND…` runs a command until it exits or the other end of the
socket LIFELINE is closed, which also happens when its holder is killed. SIGKILL follows SIGTERM after GRACE seconds.
It writes two lines to the socket: the process id of the command, and its exit code once nothing is left (0 if it was
stopped). If the command cannot start, it writes only the negated errno. To start fast, it imports nothing of ours.

The holder may send heartbeats: each byte is the number of seconds to wait for the next one. When that is late, the
command is stopped, and the script exits with `EXIT_NO_HEARTBEAT`.

Only on Linux does this reach the processes that have left the process group of the command. With
`--portable=FD,FD…` as the first argument, it uses nothing of Linux, and hands these descriptors over to the command.
"""

import ctypes
import os
import selectors
import signal
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
lazy from collections.abc import Container, Sequence

EXIT_NO_HEARTBEAT = 75
_ORPHANS_TIMEOUT_SEC = 2.0  # for processes that fork as fast as they are killed
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36


def main(lifeline: int, grace_sec: float, command: list[str], handed: Sequence[int] = (), *, adopts: bool) -> int:
    """Run `command` with the standard streams and the environment of this process.

    The command inherits the `handed` descriptors. With `adopts`, this process becomes the parent of the command's
    *orphans*, the descendants whose own parent has ended, and kills them at the end.
    Returns the exit code of the script.
    """
    signals, wakeup = os.pipe()
    os.set_blocking(wakeup, False)
    signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
    for number in (signal.SIGCHLD, signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: None)  # the command would inherit SIG_IGN

    if adopts:
        adopt_orphans()
    prepare = partial(die_with_parent, os.getpid()) if adopts else None
    try:
        process = subprocess.Popen(command, start_new_session=True, preexec_fn=prepare, pass_fds=handed)  # noqa: S603  # its job
    except OSError as error:
        report(lifeline, -(error.errno or 1))
        return 1
    for stream in (sys.stdin, sys.stdout):  # so that the holder notices when the command closes its own
        if stream is not None:
            os.close(stream.fileno())
    for descriptor in handed:
        os.close(descriptor)
    report(lifeline, process.pid)

    in_time = _wait(process, lifeline, signals, adopts=adopts)
    exit_code = process.poll() or 0  # 0 if it still runs, and is stopped now

    signal_group(process.pid, signal.SIGTERM)
    with suppress(subprocess.TimeoutExpired):
        process.wait(grace_sec)
    signal_group(process.pid, signal.SIGKILL)
    process.wait()
    if adopts:
        end_orphans()
    report(lifeline, exit_code)
    return 0 if in_time else EXIT_NO_HEARTBEAT


def _wait(process: subprocess.Popen[bytes], lifeline: int, signals: int, *, adopts: bool) -> bool:
    """Wait until the command exits or the lifeline is closed; False when a heartbeat is late."""
    deadline: float | None = None
    # The connection fails if the holder was killed before it had read our report.
    with suppress(ConnectionError), selectors.DefaultSelector() as selector:
        selector.register(lifeline, selectors.EVENT_READ)
        selector.register(signals, selectors.EVENT_READ)
        while process.poll() is None:
            timeout = None if deadline is None else max(0, deadline - time.monotonic())
            ready = [key.fd for key, _ in selector.select(timeout)]
            if lifeline in ready:
                if not (heartbeats := os.read(lifeline, 4096)):
                    break
                deadline = time.monotonic() + heartbeats[-1]
            elif timeout == 0:
                return False
            if signals in ready:
                os.read(signals, 4096)
                if adopts:  # the adopted processes that have ended would stay as zombies
                    for orphan in set(child_processes()) - {process.pid}:
                        os.waitpid(orphan, os.WNOHANG)
    return True


def report(lifeline: int, number: int) -> None:
    """Write a line to the holder of `lifeline`."""
    with suppress(OSError):  # its holder may have ended
        os.write(lifeline, b"%d\n" % number)


def signal_group(group: int, number: signal.Signals) -> None:
    """Send a signal to what is left of a process group."""
    with suppress(ProcessLookupError, PermissionError):  # nothing, or, on macOS, only zombies
        os.killpg(group, number)


# ---- Linux


def end_orphans(workers: Container[int] = ()) -> None:
    """Kill all children except `workers`, repeating for newly adopted ones until none is left.

    It gives up after `_ORPHANS_TIMEOUT_SEC`.
    """
    deadline = time.monotonic() + _ORPHANS_TIMEOUT_SEC
    while time.monotonic() < deadline:
        orphans = [pid for pid in child_processes() if pid not in workers]
        if not orphans:
            return
        for pid in orphans:
            with suppress(ProcessLookupError, PermissionError):
                if os.getpgid(pid) == pid:  # it leads a process group
                    os.killpg(pid, signal.SIGKILL)
                os.kill(pid, signal.SIGKILL)
        for pid in orphans:
            with suppress(ChildProcessError):
                os.waitpid(pid, 0)


def child_processes() -> list[int]:
    """Return the process ids of the children of this process, adopted ones and zombies included."""
    found: list[int] = []
    for thread in os.listdir("/proc/self/task"):  # noqa: PTH208  # only names are needed
        try:
            found += map(int, Path(f"/proc/self/task/{thread}/children").read_bytes().split())
        except FileNotFoundError:  # the thread has ended, or the kernel is one without CONFIG_PROC_CHILDREN
            everyone = [int(name) for name in os.listdir("/proc") if name.isdecimal()]  # noqa: PTH208  # as above
            return [pid for pid in everyone if _parent_of(pid) == os.getpid()]
    return found


def _parent_of(pid: int) -> int:
    """Return the id of the parent of a process, or 0 if the process has ended."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:  # it has ended
        return 0
    _, _, after_name = stat.rpartition(b")")  # the name may contain anything
    return int(after_name.split()[1])  # the state comes first, and then the parent


def die_with_parent(parent: int) -> None:
    """Have the kernel kill this process when its parent ends; exit now if that is not `parent` any more.

    Only for the child of a process with one thread: it is the end of the forking thread that counts.
    """
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)


def adopt_orphans() -> None:
    """Become the parent of every descendant whose own parent ends (a child subreaper)."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _prctl(option: int, value: int) -> None:
    """Set an option of this process by prctl(2), which the standard library does not offer."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(option, ctypes.c_ulong(value), 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), f"prctl({option}) failed")


def _run_script(arguments: list[str]) -> int:
    """Call `main` with the command line that the module describes."""
    handed = []
    is_portable = arguments[0].startswith("--portable=")
    if is_portable:
        listed = arguments.pop(0).removeprefix("--portable=")
        handed = [int(descriptor) for descriptor in listed.split(",")]
    lifeline, grace_sec, *command = arguments
    adopts = sys.platform == "linux" and not is_portable
    return main(int(lifeline), float(grace_sec), command, handed, adopts=adopts)


if __name__ == "__main__":
    sys.exit(_run_script(sys.argv[1:]))
