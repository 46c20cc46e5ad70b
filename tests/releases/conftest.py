"""A private copy of each store that a release wrote.

In `make soak`, the releases also write their stores afresh.
"""

import tarfile
from functools import cache
from typing import NamedTuple
from uuid import uuid4

import psycopg
import pytest
from local_postgres import LocalPostgres

from converge.plugins import default_manager
from scripts import add_release
from tests.releases.recorded import DURABLE_STORES, FOLDER, PREVIOUS_RELEASE, RULE_STORES, STORES, version_of
from tests.releases.samples import WRITTEN_AT, clock_set_to


class Written(NamedTuple):
    release: str
    table: dict  # the store, as a config file names it
    address: str  # and as the command line does


@pytest.fixture(scope="session")
def install(tmp_path_factory):
    """Installs a release from the git history, once, and returns its Python and its source."""

    @cache
    def install(release):
        folder = tmp_path_factory.mktemp(release)
        add_release.export(release, folder / "source")
        return add_release.install(folder / "source", folder / "environment"), folder / "source"

    return install


@pytest.fixture(scope="session")
def record_again(install, tmp_path_factory):
    """Records a release as scripts/add_release.py does, once, and returns the folder."""

    @cache
    def record(release):
        folder = tmp_path_factory.mktemp("recorded")
        python, source = install(release)
        add_release.record(python, source, folder)
        if (FOLDER / release / "rules").exists():
            add_release.record_rules(python, folder)
        return folder

    return record


@pytest.fixture(scope="module")
def postgres():
    with LocalPostgres() as server:
        yield server


def stores_for(test, module):
    """Return the stores that a test reads, each as its release, its further folder if it has one, and its kind."""
    if hasattr(test, "only"):
        return [store for store in RULE_STORES if version_of(store[0])[:2] == test.only]
    stores = DURABLE_STORES if getattr(module, "READS_DURABLE_WORK", False) else STORES
    oldest = getattr(test, "since", ())
    newest = getattr(test, "up_to", version_of(PREVIOUS_RELEASE))
    return [store for store in stores if oldest <= version_of(store[0])[:2] <= newest]


def pytest_generate_tests(metafunc):
    """The two tiers read only the previous release's stores, and the soak all others.

    All kinds of store hold the same records, so the tiers run most tests on SQLite alone.
    """
    if "written" not in metafunc.fixturenames:
        return
    cases = []
    for *folders, kind in stores_for(metafunc.function, metafunc.module):
        is_usual_kind = kind == "sqlite" or getattr(metafunc.function, "on_every_kind", False)
        is_in_tiers = folders[0] == PREVIOUS_RELEASE and "stopped" not in folders and is_usual_kind
        cases.append(pytest.param((*folders, kind, "committed"), marks=() if is_in_tiers else pytest.mark.soak))
        cases.append(pytest.param((*folders, kind, "fresh"), marks=pytest.mark.soak))
    metafunc.parametrize("written", cases, indirect=True, ids="-".join)


@pytest.fixture
def written(request, tmp_path, record_again):
    """A store that the present code has never opened, unpacked in `tmp_path`, ten minutes after it was written."""
    release, *ending, kind, origin = request.param
    folder = (FOLDER / release if origin == "committed" else record_again(release)).joinpath(*ending)
    with tarfile.open(folder / f"{kind}.tar.xz") as archive:
        archive.extractall(tmp_path)
    if kind == "postgres":
        server = request.getfixturevalue("postgres")
        with psycopg.connect(server.url) as connection:
            connection.execute("DROP SCHEMA IF EXISTS released CASCADE; SET check_function_bodies = false")
            connection.execute((tmp_path / "store.sql").read_bytes())
        address = f"{server.url}?schema=released"
        table = {"use": kind, "url": address}
    else:
        address = f"{kind}:{tmp_path / 'store'}"
        table = {"use": kind, "path": str(tmp_path / "store")}
    with clock_set_to(WRITTEN_AT + 600):
        yield Written(release, table, address)


@pytest.fixture
def store(written):
    with default_manager().build("store", written.table) as opened:
        yield opened


@pytest.fixture
def address(kind, tmp_path, request):
    if kind == "sqlite":
        return f"sqlite:{tmp_path / 'store.db'}"
    return f"{request.getfixturevalue('postgres').url}?schema=test_{uuid4().hex}"
