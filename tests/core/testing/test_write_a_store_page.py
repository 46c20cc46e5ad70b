"""The example of the page "Write a store" is built, installed, found by name, and passes its own tests."""

import json
import re
from pathlib import Path

import pytest

from converge.testing.store import StoreContract
from tests.core.testing.page import Page, run

PAGE = Page("write-a-store")


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the files of the page, installed into its folder `site`."""
    return PAGE.install(tmp_path_factory.mktemp("acme-shelf"))


@pytest.mark.soak
def test_the_tests_on_the_page_pass_and_skip_what_is_declared(package: Path) -> None:
    said = run(package, "-m", "pytest", "-q", "-rs", "-p", "no:cacheprovider", "-p", "no:asyncio", "tests")
    reasons = set(re.findall(r"SKIPPED .*: (the .*)", said))
    assert reasons == {"the store declares versioned = False", "the store declares shared = False"}
    counted = {word: int(count) for count, word in re.findall(r"(\d+) (passed|skipped|deselected)", said)}
    assert counted["passed"] > 10
    assert sum(counted.values()) > 60, "all tests of the contract"


@pytest.mark.soak
def test_the_store_on_the_page_is_a_plugin(package: Path) -> None:
    listed = json.loads(run(package, "-m", "converge.cli", "plugins", "check", "--kind", "store", "--json"))
    found = {plugin["name"]: plugin["status"] for plugin in listed if plugin["distribution"] == "acme-shelf"}
    assert found == {"shelf": "ok"}
    code = """
from converge.plugins import default_manager
table = {"use": "shelf", "path": "shelf"}
with default_manager().build("store", table) as store:
    store.put("k", [1])
with default_manager().build("store", table) as store:
    print(type(store).__name__, store.get("k"))
"""
    assert run(package, "-c", code) == "Shelf [1]\n"


def test_a_damaged_file_is_an_error_that_names_it(package: Path) -> None:
    code = """
from pathlib import Path
from acme_shelf import Shelf
from converge.core.errors import StoreError
path = Path("damaged/shelf")
with Shelf(path) as store:
    store.put("k", "value")
path.write_bytes(path.read_bytes().replace(b"value", b"walue"))
try:
    Shelf(path)
except StoreError as error:
    print(error)
"""
    assert run(package, "-c", code).startswith("damaged/shelf: the checksum is wrong; restore")


def test_every_test_that_the_contract_explains_exists() -> None:
    beginnings = re.findall(r"`(test_\w+)`", StoreContract.__doc__)
    assert len(beginnings) > 10
    tests = [name for name in dir(StoreContract) if name.startswith("test_")]
    assert [begin for begin in beginnings if not any(name.startswith(begin) for name in tests)] == []
