"""A pytest plugin that keeps the modules of the collection out of the project of each workflow.

A workflow's worker goes through all imported modules, and reads each one that is not installed, to notice a deploy.
The collection imports 10,000 modules, 1,000 of them test modules, and no test deploys any of these. Going through them
would cost each worker 20 to 50 ms.

A module that a test imports or replaces still counts, and so do the files beside the workflow's own. So does every
module in the programs that tests start, and in `make soak`.
"""

import sys

import pytest

from converge.app._workflows.identity import call_sites
from tests.thorough import THOROUGH


def pytest_collection_finish(session: pytest.Session) -> None:
    if THOROUGH:
        return
    collected = sys.modules.copy()
    own_files = call_sites._own_files

    def own_files_since_collection(modules):
        return own_files({name: module for name, module in modules.items() if collected.get(name) is not module})

    patch = pytest.MonkeyPatch()
    patch.setattr(call_sites, "_own_files", own_files_since_collection)
    session.config.add_cleanup(patch.undo)
