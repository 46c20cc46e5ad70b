"""Record the stores that a release writes, so that the tests check that later code opens them and finishes their work.

Run it in the development environment, then commit the new folder in tests/releases.
"""

import argparse
import json
import os
import runpy
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def run(*command: str | Path, cwd: Path = ROOT, checkout: Path = ROOT) -> str:
    """Return what a command prints. It can import tests.releases, and does not see the caller's Converge settings."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CONVERGE_")}
    environment["PYTHONPATH"] = str(checkout)
    return subprocess.check_output(command, cwd=cwd, env=environment, encoding="utf-8")  # noqa: S603  # our own commands


def export(commit: str, source: Path) -> None:
    """Write the files of a commit into the folder `source`."""
    source.mkdir(exist_ok=True)
    with tempfile.NamedTemporaryFile(suffix=".tar") as archive:
        run("git", "archive", "--output", archive.name, commit)
        run("tar", "-xf", archive.name, cwd=source)


def install(source: Path, environment: Path) -> Path:
    """Install the distributions in `source` into a new virtual environment, and return its Python."""
    run(sys.executable, "-m", "venv", "--without-pip", environment)
    python = environment / "bin/python"
    # By path and all at once, so that pip never asks the index for one of our names.
    ours = [manifest.parent for manifest in source.glob("converge-*/pyproject.toml")]
    for_testing = ["pytest", "pytest-asyncio", "hypothesis"]  # converge.testing imports them
    run(sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile", *ours, *for_testing)
    return python


def run_writer(python: Path, content: str, table: dict[str, str], folder: Path) -> None:
    """Run the command `content` of record.py in `folder`, on the store that `table` configures."""
    # A failed task stores its traceback. A link keeps the path of this checkout out of it.
    with tempfile.TemporaryDirectory() as parent:
        link = Path(parent, "checkout")
        link.symlink_to(ROOT)
        run(python, "-m", "tests.releases.record", content, json.dumps(table), cwd=folder, checkout=link)


def write_store(python: Path, kind: str, folder: Path, content: str) -> None:
    """Let a release fill a store in `folder`, with a command of record.py. A PostgreSQL store is saved as a dump."""
    if kind != "postgres":
        run_writer(python, content, {"use": kind, "path": "store"}, folder)
        return
    with runpy.run_path(str(ROOT / "examples/cluster/local_postgres.py"))["LocalPostgres"]() as server:
        run_writer(python, content, {"use": kind, "url": f"{server.url}?schema=released"}, folder)
        dump = run(server.programs / "pg_dump", "--schema=released", "--no-owner", "--rows-per-insert=1000", server.url)
    # Only psql knows the backslash commands, and older servers do not know every setting.
    lines = [line for line in dump.splitlines(keepends=True) if not line.startswith(("\\", "SET "))]
    (folder / "store.sql").write_text("".join(lines), encoding="utf-8")


def anonymize(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Remove the owner and the date of a file in an archive."""
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


def archive_store(python: Path, kind: str, content: str, archives: Path) -> None:
    """Let a release fill a store, with a command of record.py, and write its archive into the folder `archives`."""
    archives.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        write_store(python, kind, Path(folder), content)
        with tarfile.open(archives / f"{kind}.tar.xz", "w:xz") as archive:
            archive.add(folder, ".", filter=anonymize)


def record(python: Path, source: Path, target: Path) -> None:
    """Write version.txt, and archives of each kind of store that the release has, into `target`."""
    target.mkdir(exist_ok=True)
    manifest = tomllib.loads((source / "converge-core/pyproject.toml").read_text("utf-8"))
    version = manifest["project"]["version"]
    (target / "version.txt").write_text(version + "\n", encoding="utf-8")
    folders = {"store": target}
    if not version.startswith("0.1."):  # it has durable tasks
        folders |= {ending: target / ending for ending in ("stopped", "killed")}
    for content, archives in folders.items():
        for distribution in source.glob("converge-storage-*"):
            archive_store(python, distribution.name.removeprefix("converge-storage-"), content, archives)


def record_rules(python: Path, target: Path) -> None:
    """Write an archive of the work that old_rules.py has for the release into `target`."""
    archive_store(python, "sqlite", "rules", target / "rules")


def main() -> None:
    """Add the release that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="the commit of the release")
    parser.add_argument("--replace", action="store_true", help="record a release again, after adding a kind of record")
    parser.add_argument("--rules", action="store_true", help="record only the work of tests/releases/old_rules.py")
    arguments = parser.parse_args()
    try:
        commit = run("git", "rev-parse", "--quiet", "--verify", f"{arguments.commit}^{{commit}}").strip()
    except subprocess.CalledProcessError:
        parser.error(f"commit not found: {arguments.commit}; in a shallow clone, run `git fetch --unshallow`")
    target = ROOT / "tests/releases" / commit[:7]
    written = target / "rules" if arguments.rules else target
    if written.exists() and not arguments.replace:
        parser.error(f"{written.relative_to(ROOT)} already exists; pass --replace to record it again")
    with tempfile.TemporaryDirectory() as folder:
        source, recorded = Path(folder, "source"), Path(folder, "recorded")
        export(commit, source)
        python = install(source, Path(folder, "environment"))
        if arguments.rules:
            record_rules(python, recorded)
        else:
            record(python, source, recorded)
        shutil.copytree(recorded, target, dirs_exist_ok=True)
    sys.stdout.write(
        f"Recorded {written.relative_to(ROOT)}. Run `make releases RELEASE={target.name}`, then commit it.\n"
    )


if __name__ == "__main__":
    main()
