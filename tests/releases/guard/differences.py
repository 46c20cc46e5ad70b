"""The list of a release's tests that fail on the present code for an accepted reason."""

import tomllib

import attrs
from attrs.validators import in_, instance_of, min_len

KINDS = (
    # A program that uses only what docs/reference/versions.md covers now fails, or behaves differently. A changed
    # default is a break too, however good its reason. The upgrade page says what a user does about each.
    "break",
    # What was refused or failed now works, or a record has gained a key.
    "compatible addition",
    # The release had a bug, and the test expects it.
    "corrected wrong result",
    # The test relies on what versions.md does not cover, such as private names or wording.
    "outside the promise",
)


@attrs.frozen(kw_only=True)
class Difference:
    kind: str = attrs.field(validator=in_(KINDS))
    reason: str = attrs.field(validator=min_len(1))
    tests: list = attrs.field(validator=[instance_of(list), min_len(1)])  # an id without parameters covers them all
    timing: bool = False  # whether these tests may also pass
    hangs: bool = False  # whether they wait for something that no longer happens, and so are not run


def read_differences(file):
    """The entries of a differences.toml. A release without that file has none."""
    tables = tomllib.loads(file.read_text("utf-8"))["difference"] if file.exists() else []
    return [Difference(**table) for table in tables]


def covers(listed, test):
    return test == listed or test.startswith((f"{listed}[", f"{listed}::"))


def compare(outcomes, differences, known):
    """The tests that failed and are not listed, and the listed ones that ran without failing or are not `known`."""
    unlisted = {test for test, (outcome, _) in outcomes.items() if outcome == "failed"}
    stale = []
    for difference in differences:
        for listed in difference.tests:
            found = {test: outcome for test, (outcome, _) in outcomes.items() if covers(listed, test)}
            unlisted -= found.keys()
            has_run = bool(set(found.values()) - {"skipped"})
            is_known = any(covers(test, listed) or covers(listed, test) for test in known)
            if not is_known or (has_run and "failed" not in found.values() and not difference.timing):
                stale.append(listed)
    return sorted(unlisted), stale
