"""What the log shows of errors in user code."""

import argparse

import pytest

from converge.core._user_code import as_exception, traceback_of

pytestmark = pytest.mark.quick


def test_the_traceback_of_an_exit_has_only_the_users_lines() -> None:
    with pytest.raises(SystemExit) as raised:
        argparse.ArgumentParser().exit(3)
    lines = traceback_of(as_exception(raised.value)).splitlines()
    assert [__file__ in line for line in lines if line.startswith("  File")] == [True]
