"""Versions, the lower bounds of dependencies, and the changelog."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner
from packaging.version import Version

from scripts.release import lowest_versions, projects, release, requirements
from tests.packaging.conftest import NAMES, ROOT

pytestmark = pytest.mark.quick

FIXED_IN = {
    "anyio": ("4.14.2", "CVE-2026-63374"),
    "apsw": ("3.53.2.0", "CVE-2026-11824, in the SQLite of its wheels"),
    "click": ("8.3.3", "PYSEC-2026-2132"),
    "cryptography": ("50.0.1", "CVE-2026-75803, in the OpenSSL of its wheels"),
    "h11": ("0.16", "CVE-2025-43859"),
    "httpx2": ("2.18.2", "DigestAuth resends a request after a redirect to another origin"),
    "jinja2": ("3.1.6", "CVE-2025-27516"),
    "msgpack": ("1.2.1", "GHSA-6v7p-g79w-8964"),
    "pynacl": ("1.6.2", "CVE-2025-69277"),
    "pytest": ("9.0.3", "CVE-2025-71176"),
    "starlette": ("1.5.1", "FileResponse serves any number of ranges"),
    "tomlkit": ("0.15.1", "unbounded recursion on nested input"),
    "websockets": ("16.1.1", "credentials follow a redirect to another origin"),
}
"""The latest security fix that we know of for each dependency. The audit before a release finds new ones."""


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, with our manifests."""
    monkeypatch.chdir(tmp_path)
    for name in NAMES:
        Path(name).mkdir()
        shutil.copy(ROOT / name / "pyproject.toml", name)
    return tmp_path


def run(command: str, code: int = 0) -> str:
    result = CliRunner().invoke(release, command, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


@pytest.mark.parametrize("name", FIXED_IN)
def test_no_version_with_a_known_vulnerability_is_allowed(name: str) -> None:
    fixed, advisory = FIXED_IN[name]
    assert Version(lowest_versions(ROOT)[name]) >= Version(fixed), advisory


@pytest.mark.parametrize(("dependency", "advice"), [("h11", "add a lower bound"), ("h11>=0.1", "use the same bound")])
def test_a_lower_bound_that_would_not_be_tested_is_an_error(checkout: Path, dependency: str, advice: str) -> None:
    (checkout / "converge-cli/pyproject.toml").write_text(f'[project]\nname = "x"\ndependencies = ["{dependency}"]')
    assert advice in run("lowest", code=1)


def test_the_distributions_accept_each_others_versions() -> None:
    ours = {project["name"]: project for project in projects(ROOT).values()}
    wanted = [(name, each) for name in ours for each in requirements(ours[name]) if each.name in ours]
    assert [(name, each) for name, each in wanted if ours[each.name]["version"] not in each.specifier] == []


def test_all_distributions_have_one_version() -> None:
    assert len({project["version"] for project in projects(ROOT).values()}) == 1


def test_no_module_repeats_the_version_of_its_distribution() -> None:
    for name, project in projects(ROOT).items():
        assert [
            file for file in ROOT.glob(f"{name}/src/**/*.py") if f'"{project["version"]}"' in file.read_text()
        ] == []


def test_the_changelog_has_the_present_version():
    changelog = (ROOT / "CHANGELOG.md").read_text()
    assert all(f"\n## {project['version']}\n" in changelog for project in projects(ROOT).values())
