"""A pytest plugin that names leaked objects in the summary of a run, since a log may keep only its last lines.

The collector finds an unclosed socket or an unawaited coroutine during some later test, and that test fails. If there
are several, pytest's own summary gives only their number.
"""

from collections import deque

import pytest

latest_files = deque(maxlen=6)  # of this process; which worker gets which file differs from run to run


def describe_leaks(error):
    members = error.exceptions if isinstance(error, ExceptionGroup) else [error]
    leaks = [member for member in members if isinstance(member, pytest.PytestUnraisableExceptionWarning)]
    return [f"{leak.__cause__!r} ({str(leak).splitlines()[0]})" for leak in leaks]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    file = item.nodeid.partition("::")[0]
    if file not in latest_files:
        latest_files.append(file)

    summary = getattr(report.longrepr, "reprcrash", None)
    if summary is not None and (leaks := describe_leaks(call.excinfo.value)):
        summary.message = "\n".join([*leaks, f"The latest files of this process: {', '.join(latest_files)}"])
    return report
