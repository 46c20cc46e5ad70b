"""The distributions as users get them: built from a copy of the checkout, installed into environments of their own.

An environment starts with the declared dependencies and nothing else, linked from the environment that runs the tests.
Our wheels come on top, without an index: a dependency that is not declared is missing. pip installs them where the test
is about a command or about pip itself; elsewhere they are unpacked, which gives the same files in a tenth of the time.
"""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from email.parser import Parser
from importlib import metadata
from pathlib import Path
from typing import Literal
lazy from collections.abc import Iterable, Iterator, Mapping

import pytest
from attrs import field, frozen
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from scripts.release import projects

type Mode = Literal["wheel", "editable"]

ROOT = Path(__file__).parents[2]
NAMES = tuple(sorted(folder.parent.name for folder in ROOT.glob("converge-*/pyproject.toml")))
"""The folders of the distributions."""
PROJECTS = projects(ROOT)
FOLDERS = {project["name"]: folder for folder, project in PROJECTS.items()}
VERSION = PROJECTS["converge-core"]["version"]
PLANTED = ("src/converge/__pycache__/planted.cpython-311.pyc", "tests/test_planted.py", ".pytest_cache/planted")
"""What lies about in a checkout in use, relative to a distribution's folder; none of it may reach a user."""


@frozen
class Wheel:
    """A built wheel, read from its zip."""

    path: Path
    files: dict[str, bytes] = field(repr=False)

    @classmethod
    def read(cls, path: Path) -> Wheel:
        with zipfile.ZipFile(path) as archive:
            return cls(path, {name: archive.read(name) for name in archive.namelist() if not name.endswith("/")})

    @property
    def paths(self) -> set[str]:
        """What it installs, without its metadata."""
        return {name for name in self.files if ".dist-info/" not in name}

    def metadata_file(self, name: str) -> str:
        found = [data for path, data in self.files.items() if path.endswith(f".dist-info/{name}")]
        return found[0].decode() if found else ""

    @property
    def requirements(self) -> list[str]:
        return Parser().parsestr(self.metadata_file("METADATA")).get_all("Requires-Dist", [])


@frozen
class Built:
    """One distribution: the wheel built from the tree, the sdist, and the wheel built from that sdist."""

    name: str
    source: Path
    wheel: Wheel
    sdist: Path
    wheel_of_sdist: Wheel


@frozen
class Environment:
    """A virtual environment."""

    folder: Path
    modes: Mapping[str, Mode]

    @property
    def python(self) -> Path:
        return self.folder / "bin" / "python"

    @property
    def site_packages(self) -> Path:
        return Path(sysconfig.get_path("purelib", "venv", {"base": str(self.folder)}))

    def run(self, *command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run `bin/<command>` in an empty folder and without the caller's settings."""
        empty = self.folder / "empty"
        empty.mkdir(exist_ok=True)
        program = [str(self.folder / "bin" / command[0]), *command[1:]]
        done = subprocess.run(program, cwd=empty, env=clean_environ(), capture_output=True, text=True, timeout=120)
        assert done.returncode == 0 or not check, f"{command} failed in {self.folder.name}:\n{done.stdout}{done.stderr}"
        return done

    def evaluate(self, code: str, *arguments: str) -> object:
        """What `code` prints as JSON; a warning there is an error."""
        return json.loads(self.run("python", "-I", "-W", "error", "-c", code, *arguments).stdout)

    def pip(self, *arguments: str, isolated: bool = True, index: str = "") -> subprocess.CompletedProcess[str]:
        """Run the tests' own pip on this environment; when `isolated`, without any index but `index`."""
        command = [sys.executable, "-m", "pip", "--python", str(self.python), "--disable-pip-version-check", *arguments]
        source = {"PIP_INDEX_URL": index, "no_proxy": "127.0.0.1"} if index else {"PIP_NO_INDEX": "1"}
        environ = clean_environ() | {"PIP_CONFIG_FILE": os.devnull} | source if isolated else None
        return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=240)


class Environments:
    """Makes environments, each set of distributions and modes once."""

    def __init__(self, folder: Path, built: Mapping[str, Built]) -> None:
        self._folder, self._built = folder, built
        self._made: dict[tuple[tuple[str, Mode], ...], Environment] = {}

    def get(self, modes: Mapping[str, Mode]) -> Environment:
        """One to look at and not to change."""
        key = tuple(sorted(modes.items()))
        if key not in self._made:
            label = "-".join(f"{name.removeprefix('converge-')}.{mode[0]}" for name, mode in key)  # at most 255 bytes
            self._made[key] = self.new(label, modes)
        return self._made[key]

    def new(
        self, label: str, modes: Mapping[str, Mode], *, sources: Path | None = None, extras: str = "", pip: bool = False
    ) -> Environment:
        """One of the caller's own. `extras`, such as `[testing]`, are installed too; editables lead to `sources`."""
        environment = self.empty(label, modes)
        editable = [name for name, mode in modes.items() if mode == "editable"]
        folders = [self._built[name].source if sources is None else sources / name for name in editable]
        wheels = {name: self._built[name].wheel.path for name in modes}
        wheels |= zip(editable, _editable_wheels(folders, environment.folder), strict=True)
        requirements = [text for name in modes for text in self._built[name].wheel.requirements]
        _link_dependencies(requirements, {""} | set(extras.strip("[]").split(",")), environment.site_packages)
        if pip or "converge-cli" in modes:
            done = environment.pip("install", "--no-compile", *(f"{path}{extras}" for path in wheels.values()))
            assert done.returncode == 0, f"{label}: {done.stdout}{done.stderr}"
        else:
            for path in wheels.values():
                shutil.unpack_archive(path, environment.site_packages, "zip")
        return environment

    def empty(self, label: str, modes: Mapping[str, Mode]) -> Environment:
        folder = self._folder / label
        venv.create(folder, with_pip=False, symlinks=True)
        return Environment(folder, dict(modes))


def clean_environ() -> dict[str, str]:
    """This process's environment without what points Python, pip, mypy or Converge anywhere."""
    pointing = ("PYTHON", "PIP_", "MYPY", "CONVERGE_", "VIRTUAL_ENV", "COVERAGE_")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(pointing)}
    return kept | {"PYTHONNOUSERSITE": "1", "NO_COLOR": "1", "COLUMNS": "400"}


def copy_distributions(to: Path) -> Path:
    """The distributions' folders as they are in the checkout, caches and all."""
    for name in NAMES:
        shutil.copytree(ROOT / name, to / name, ignore=shutil.ignore_patterns("dist", "build", "*.tmp"))
    return to


def _link_dependencies(requirements: Iterable[str], extras: set[str], site_packages: Path) -> None:
    """Make what `requirements` need, and all that needs, visible in `site_packages`; our own distributions are not."""
    waiting = [(Requirement(text), extras) for text in requirements]
    linked: set[tuple[str, str]] = set()
    while waiting:
        requirement, chosen = waiting.pop()
        name = canonicalize_name(requirement.name)
        wanted = {name} if requirement.marker is None else set()
        if requirement.marker is not None and any(requirement.marker.evaluate({"extra": extra}) for extra in chosen):
            wanted = {name}
        for found in wanted - set(FOLDERS):
            further = {"", *requirement.extras}
            new = {(found, extra) for extra in further} - linked
            if new:
                linked |= new
                _link(metadata.distribution(found), site_packages)
                waiting += [(Requirement(text), further) for text in metadata.distribution(found).requires or ()]


def _link(distribution: metadata.Distribution, site_packages: Path) -> None:
    tops = {file.parts[0] for file in distribution.files or ()} - {"..", "__pycache__"}
    for top in tops:
        link = site_packages / top
        if not link.exists():
            link.symlink_to(Path(str(distribution.locate_file(top))))


_BUILD = """
import json, os, sys
from hatchling import build
for hook, source, out in json.loads(sys.argv[1]):
    os.chdir(source)
    os.makedirs(out, exist_ok=True)
    print(os.path.join(out, getattr(build, hook)(out)))
"""
"""Calls hooks of the build backend (PEP 517 and 660), as pip and build do, all in one process."""


def _build(*wanted: tuple[str, Path, Path]) -> list[Path]:
    """What the hooks make, given as hook, source folder and folder for the result."""
    calls = json.dumps([(hook, str(source), str(out)) for hook, source, out in wanted])
    command = [sys.executable, "-c", _BUILD, calls]
    done = subprocess.run(command, env=clean_environ(), capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return [Path(line) for line in done.stdout.splitlines()]


def _editable_wheels(sources: Iterable[Path], into: Path) -> list[Path]:
    return _build(*(("build_editable", source, into) for source in sources))


def _build_all(workspace: Path, out: Path) -> Iterator[Built]:
    sources = [workspace / name for name in NAMES]
    wheels = _build(*(("build_wheel", source, out / "tree") for source in sources))
    sdists = _build(*(("build_sdist", source, out / "sdist") for source in sources))
    for sdist in sdists:
        shutil.unpack_archive(sdist, out / "unpacked", filter="data")
    unpacked = [out / "unpacked" / sdist.name.removesuffix(".tar.gz") for sdist in sdists]
    again = _build(*(("build_wheel", source, out / "again") for source in unpacked))
    for source, wheel, sdist, second in zip(sources, wheels, sdists, again, strict=True):
        yield Built(source.name, source, Wheel.read(wheel), sdist, Wheel.read(second))


@pytest.fixture(scope="session")
def built(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Built]:
    """Every distribution by name, built from a copy in which rubbish lies about."""
    workspace = copy_distributions(tmp_path_factory.mktemp("workspace"))
    for name in NAMES:
        for planted in PLANTED:
            path = workspace / name / planted
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"rubbish")
    return {each.name: each for each in _build_all(workspace, tmp_path_factory.mktemp("built"))}


@pytest.fixture(scope="session")
def environments(tmp_path_factory: pytest.TempPathFactory, built: dict[str, Built]) -> Environments:
    return Environments(tmp_path_factory.mktemp("environments"), built)
