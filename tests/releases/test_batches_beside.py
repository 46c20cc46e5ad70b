"""An earlier release and the present code write their batches through one routine, which replaces that of 0.6."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

from tests.releases.recorded import RELEASE_0_6
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_0_6_and_the_previous_release
from tests.storage_postgres.test_revision import routine_text, was_locked_first

pytestmark = SIDE_BY_SIDE

COUNT_UP = """
import sys

from converge.core.store import Write
from converge.extensions.storage.postgres import PostgresStore

url, rounds = sys.argv[1:]
with PostgresStore(url) as store:
    keys = [f"task:{number:02}" for number in range(20)]
    store.compare_and_set_many(Write(key, 0, 0) for key in keys)
    for _ in range(int(rounds)):
        left = keys
        while left:
            writes = [Write(key, value + 1, version) for key, (value, version) in store.get_many(left).items()]
            versions = store.compare_and_set_many(writes)
            left = [write.key for write, version in zip(writes, versions) if version is None]
    assert not list(store.check())
    print(*{value for value, _ in store.get_many(keys).values()})
"""


@beside_0_6_and_the_previous_release
def test_both_releases_count_on_the_same_rows_and_lose_no_write(release, install, postgres):
    old, _ = install(release)
    schema = f"test_{uuid4().hex}"

    def count_up(python, rounds):
        command = [python, "-c", COUNT_UP, f"{postgres.url}?schema={schema}", str(rounds)]
        return subprocess.check_output(command, text=True).strip()

    assert count_up(old, 1) == "1"
    assert ("-- revision" in routine_text(postgres, schema)) == (release != RELEASE_0_6)
    assert count_up(sys.executable, 1) == "2"
    assert count_up(old, 1) == "3"
    assert "-- revision" in routine_text(postgres, schema)

    with ThreadPoolExecutor(4) as processes:
        list(processes.map(count_up, [old, sys.executable] * 2, [100] * 4))
    assert count_up(old, 1) == "404"
    assert not was_locked_first(postgres, schema)
