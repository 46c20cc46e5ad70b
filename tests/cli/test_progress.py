"""The progress bar leaves the terminal alone while another job has it."""

import os
import pty
import subprocess
import sys

DRAWING = """
import fcntl, os, signal, termios
from converge.application.config import Config
from converge.cli._progress import Display
from converge.coordination.task_manager import TaskProgress

fcntl.ioctl(0, termios.TIOCSCTTY, 0)
signal.signal(signal.SIGTTOU, signal.SIG_IGN)
group = os.getpgrp()
if (shell := os.fork()) == 0:
    os.setpgid(0, 0)
    signal.pause()
os.setpgid(shell, shell)
with Display(Config()) as display:
    for count, owner in enumerate([group, shell, group]):
        os.tcsetpgrp(0, owner)
        display.update(TaskProgress(pending=count, claimed=0, done=0, failed=0, cancelled=0, claimed_by={}, done_by={}))
        print("said", count)
        os.write(1, b"|")
os.kill(shell, signal.SIGKILL)
"""


def test_a_run_in_the_background_draws_nothing_and_never_hides_the_cursor() -> None:
    terminal, end = pty.openpty()
    drawing = [sys.executable, "-c", DRAWING]
    with subprocess.Popen(drawing, stdin=end, stdout=end, stderr=end, start_new_session=True) as process:
        os.close(end)
        said = b""
        while part := _read(terminal):
            said += part
    os.close(terminal)
    assert process.returncode == 0, said
    first, in_background, last = said.decode().split("|", 2)
    assert "0 pending" in first
    assert in_background == "said 1\r\n"
    assert "2 pending" in last
    assert "\x1b[?25l" not in first + last


def _read(terminal: int) -> bytes:
    try:
        return os.read(terminal, 65_536)
    except OSError:  # Linux: nobody has the other end any more
        return b""
