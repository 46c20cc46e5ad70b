"""An ordinary wait is logged at INFO, and is shown unless somebody has chosen what the log shows."""

import logging
from contextlib import contextmanager

import pytest

from converge.observability._run_log import Fallback, log_advice

pytestmark = pytest.mark.quick

LOG = logging.getLogger("converge.advice")


@contextmanager
def root_logger(level, *handlers):
    """Take the place of pytest's handlers, which it adds after the fixtures."""
    level_before = logging.root.level
    logging.root.setLevel(level)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging.root, "handlers", [*handlers])
        try:
            yield
        finally:
            logging.root.setLevel(level_before)


def test_a_script_without_logging_shows_it(capsys):
    with root_logger(logging.WARNING):
        log_advice(LOG, "%s waits", "teapot")
    assert capsys.readouterr().err == "teapot waits\n"


@pytest.mark.parametrize("asked_level", [None, logging.INFO])
def test_a_run_shows_it_once_at_info(capsys, asked_level):
    with root_logger(asked_level or logging.WARNING, Fallback(asked_level, None)):
        log_advice(LOG, "%s waits", "teapot")
    (line,) = capsys.readouterr().err.splitlines()
    assert line.split()[1:] == ["INFO", "converge.advice:", "teapot", "waits"]


@pytest.mark.parametrize("choice", ["level of the run", "level of the program", "handler", "handler in a run"])
def test_who_has_chosen_warnings_does_not_get_it(capsys, choice):
    level, *handlers = {
        "level of the run": [logging.WARNING, Fallback(logging.WARNING, None)],
        "level of the program": [logging.ERROR],
        "handler": [logging.WARNING, logging.StreamHandler()],
        "handler in a run": [logging.WARNING, logging.StreamHandler(), Fallback(None, None)],
    }[choice]
    with root_logger(level, *handlers):
        log_advice(LOG, "%s waits", "teapot")
    assert capsys.readouterr().err == ""
