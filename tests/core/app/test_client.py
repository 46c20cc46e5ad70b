"""The names under which stores and log settings know the client."""

import pickle

from converge.app import App, NotOpen
from converge.core.task import Task


def test_not_open_is_stored_under_its_released_path():
    assert NotOpen.__module__ == "converge.app._client"
    assert type(pickle.loads(pickle.dumps(NotOpen("closed")))) is NotOpen


def test_a_missing_worker_is_logged_once_under_the_released_name(caplog):
    hints = App("memory")._client.waits.hints
    for _ in range(2):
        hints.warn_if_unclaimable(None, Task(objective="ship", required_capabilities=["ship"]))
    assert [record.name for record in caplog.records if "nobody offers" in record.message] == ["converge.app._client"]
