"""The programs of the page on simulations, and of examples/traders, print what is shown."""

import shutil
import subprocess
import sys
lazy from pathlib import Path

import pytest

from tests.core.testing.page import Page, run
from tests.docs.reader import ROOT

PAGE = Page("simulation")
TRADERS = ROOT / "examples/traders"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shutil.copytree(TRADERS, tmp_path, dirs_exist_ok=True)
    for name, text in PAGE.files.items():
        (tmp_path / name).write_text(text)
    return tmp_path


@pytest.mark.soak
def test_a_thousand_traders_end_as_in_the_readme(folder: Path) -> None:
    assert f"```text\n{run(folder, 'simulate.py')}```" in (TRADERS / "README.md").read_text()


@pytest.mark.soak
def test_a_small_market_accounts_for_every_coin(folder: Path) -> None:
    (folder / "market.toml").write_text((TRADERS / "market.toml").read_text().replace("1000", "20"))
    *_, more, total = run(folder, "simulate.py").splitlines()
    left, lost = (int(word) for word in total.split() if word.isdigit())
    assert (more, left + lost) == ("... and 10 more", 200)
    assert lost > 0
    header, *rows = (folder / "market.csv").read_text().splitlines()
    assert (header, len(rows)) == ("agent,process,sent,received,lost,coins", 20)


@pytest.mark.soak
def test_the_double_charge_is_found(folder: Path) -> None:
    done = subprocess.run([sys.executable, "check_billing.py"], cwd=folder, capture_output=True, text=True, check=False)
    failure = done.stderr[done.stderr.index("AssertionError") :]
    assert failure.partition("(digest")[0] in PAGE.text  # the digest changes with the format of records
