"""The releases that have a folder here."""

from pathlib import Path

FOLDER = Path(__file__).parent
ROOT = FOLDER.parents[1]
FIRST_RELEASE = "f3a8d3c"
RELEASES = sorted(file.parent.name for file in FOLDER.glob("*/version.txt"))
STORES = sorted((file.parent.name, file.name.removesuffix(".tar.xz")) for file in FOLDER.glob("*/*.tar.xz"))
_OPEN_WORK = sorted(
    (file.parents[1].name, file.parent.name, file.name.removesuffix(".tar.xz")) for file in FOLDER.glob("*/*/*.tar.xz")
)
DURABLE_STORES = [(release, folder, kind) for release, folder, kind in _OPEN_WORK if folder != "rules"]
"""The release, how its workers ended ("stopped" or "killed"), and the kind of store."""
RULE_STORES = [(release, folder, kind) for release, folder, kind in _OPEN_WORK if folder == "rules"]
"""Likewise for the stores with the work of old_rules.py."""


def version_of(release):
    """The version of a release, such as (0, 4, 0)."""
    text = (FOLDER / release / "version.txt").read_text("utf-8")
    return tuple(int(number) for number in text.split("."))


PREVIOUS_RELEASE = max(RELEASES, key=version_of)
_FORMATS = {(0, 5): 4, (0, 10): 5, (0, 11): 6}
"""The records format of each version that has raised it."""


def format_of(release):
    """The records format of a release since 0.5."""
    return max(number for version, number in _FORMATS.items() if version <= version_of(release))


def since(*version):
    """Run a test only on the stores of this version and later ones. conftest.py reads the mark."""

    def mark(test):
        test.since = version
        return test

    return mark


def up_to(*version):
    """Run a test only on the stores of this version and earlier ones. Later ones cannot write what it reads."""

    def mark(test):
        test.up_to = version
        return test

    return mark


def only(*version):
    """Run a test only on the store in which this version has left the work of old_rules.py."""

    def mark(test):
        test.only = version
        return test

    return mark
