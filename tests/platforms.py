"""What a test needs of the system that it runs on. `windows.py` lists what is skipped on Windows."""

import sys

import pytest


def require_dask() -> None:
    """Skip the test or the module in a simulation of macOS, where Dask's psutil is compiled for another system.

    On Linux nothing is skipped, so a broken installation still fails the tests.
    """
    if sys.platform != "linux":
        pytest.importorskip("psutil", reason="Dask needs psutil, which cannot be loaded here", exc_type=ImportError)
