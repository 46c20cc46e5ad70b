"""The heartbeats of nodes that run an earlier release."""

from converge.network.nodes import NodeDirectory, NodeRecord
from tests.cli.conftest import _same_log, converge  # noqa: F401  # fixtures


def start_old(store, release="0.4.0", clock=None):
    """Write a heartbeat as 0.4 does, without `reads_format`."""
    NodeDirectory(store, clock).write(NodeRecord("old", "attic", 77, 1.0, release))
    heartbeat = store.get("node:old")
    del heartbeat["reads_format"]
    store.put("node:old", heartbeat)


def start_previous(store, release="0.5.0"):
    """Write a heartbeat as 0.5 and later releases do."""
    NodeDirectory(store).write(NodeRecord("previous", "cellar", 78, 1.0, release, reads_format=4))


def stop_old(store):
    NodeDirectory(store).remove("old")
