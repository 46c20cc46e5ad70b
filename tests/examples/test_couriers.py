"""The couriers give the same result, under the same three identities, however they are started."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from converge.coordination.pool_manager import PoolManager
from converge.extensions.storage.sqlite import SQLiteStore

EXAMPLE = Path(__file__).parents[2] / "examples" / "couriers" / "couriers.py"


@pytest.mark.soak
def test_it_runs_alike_as_a_script_and_in_two_processes(tmp_path):
    shutil.copy(EXAMPLE, tmp_path)
    here = {"cwd": tmp_path, "env": os.environ | {"CONVERGE_STORE": "sqlite:c.db"}, "text": True}
    converge = [sys.executable, "-m", "converge.cli"]
    assert subprocess.check_output([sys.executable, "couriers.py"], **here) == "van delivered a piano for 40\n"
    with subprocess.Popen([*converge, "run", "couriers.py", "--processes", "2"], **here) as run:
        try:
            submit = [*converge, "submit", "deliver", '{"parcel": "a piano", "km": 20}', "--wait", "60"]
            assert subprocess.check_output(submit, **here) == '"van delivered a piano for 40"\n'
        finally:
            run.terminate()
    with SQLiteStore(tmp_path / "c.db") as store:
        assert len(PoolManager(store).get_pool("couriers").agents) == 3
