"""docs/install.md says where to get each release."""

import re

from tests.docs.reader import ROOT
from tests.releases.recorded import RELEASES, version_of


def test_the_page_names_the_commit_of_each_recorded_release():
    rows = re.findall(r"(?m)^\| `([\d.]+)`.*\| `([0-9a-f]{7})[0-9a-f]*` \|$", (ROOT / "docs/install.md").read_text())
    named = {commit: tuple(map(int, version.split("."))) for version, commit in rows}
    assert [release for release in RELEASES if named.get(release) != version_of(release)] == []
