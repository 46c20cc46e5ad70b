"""Which files of a project `converge run --reload` watches, and when they have changed."""

import os
import time
from contextlib import closing, suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import Final, NamedTuple
lazy from collections.abc import Generator

import watchfiles

from converge.application import find_config

_TICK_MS: Final = 100
_QUIET_SEC: Final = 0.3  # saves that are closer together are one change
_IGNORED_FILES: Final = (".*", "flycheck_*", "*_flymake.py")  # the temporary files of editors that end in .py
_IGNORED_FOLDERS: Final = (".*", "__pycache__", "__pypackages__", "node_modules", "site-packages")
_IGNORED_FOLDER_MARKERS: Final = frozenset({"pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"})


class _Snapshot(NamedTuple):
    files: dict[Path, tuple[int, int, int]]  # the inode, size and modification time of each
    folders: set[Path]  # without links, as events name them
    link_targets: set[Path]


class ProjectFiles:
    """The Python and config files of the project of `target`, which is what `converge run` takes as FILE."""

    def __init__(self, target: str) -> None:
        program, colon, name = target.rpartition(":")
        file = Path(program if colon and name.isidentifier() else target).absolute()
        if not file.parent.is_dir():
            raise FileNotFoundError(f"there is no file {target}")
        self._target = file.parent.resolve() / file.name
        self.root = _project_folder(self._target.parent)
        self._latest = self._scan()
        self._reported = self._latest

    def changes(self) -> Generator[list[Path]]:
        """Yield a few times a second: the files that have changed, once the saves have paused, and else an empty list.

        Events only say when to look again. Comparing snapshots also covers renames, and folders that were moved.
        """
        changed_at = 0.0
        while True:
            folders = self._scan().folders
            with closing(_events(folders)) as batches:
                is_new = True  # a save before the watch began has no event
                for paths in batches:
                    if is_new or any(map(self._may_affect_project, paths)):
                        previous, self._latest = self._latest, self._scan()
                        if self._latest.files != previous.files:
                            changed_at = time.monotonic()
                    is_new = False
                    yield self._report() if time.monotonic() - changed_at >= _QUIET_SEC else []
                    if self._latest.folders != folders or folders & paths:  # a folder may have been replaced
                        break

    def take_changes(self) -> list[Path]:
        """Return the files that have changed since the last report, without waiting for a pause."""
        self._latest = self._scan()
        return self._report()

    def _report(self) -> list[Path]:
        before = self._reported
        self._reported = self._latest
        if before is self._latest:
            return []
        return sorted({path for path, _ in before.files.items() ^ self._latest.files.items()})

    def _may_affect_project(self, path: Path) -> bool:
        if self._is_source(path) or path in self._latest.folders or path in self._latest.link_targets:
            return True
        return not _matches(path.name, _IGNORED_FOLDERS) and os.path.isdir(path)  # noqa: PTH112  # never raises

    def _is_source(self, file: Path) -> bool:
        if file.name == "converge.toml" or file == self._target:
            return True
        return file.suffix == ".py" and not _matches(file.name, _IGNORED_FILES)

    def _scan(self) -> _Snapshot:
        if not self.root.is_dir():
            raise FileNotFoundError(f"the folder {self.root} is gone, so there is nothing to watch")
        found = _Snapshot({}, set(), set())
        sources = [self._target]
        for name, folders, files in os.walk(self.root, followlinks=True):
            folder = Path(name)
            is_foreign = folder != self.root and not _IGNORED_FOLDER_MARKERS.isdisjoint((*folders, *files))
            if is_foreign or folder.resolve() in found.folders:
                folders.clear()
                continue
            found.folders.add(folder.resolve())
            folders[:] = sorted(each for each in folders if not _matches(each, _IGNORED_FOLDERS))
            sources += [folder / each for each in files if each.endswith((".py", ".toml"))]
        for file in filter(self._is_source, sources):
            with suppress(OSError):  # it was deleted just now, or is a broken link
                if file.is_file():
                    status = file.stat()
                    found.files[file] = status.st_ino, status.st_size, status.st_mtime_ns
                    if file.is_symlink() or file == self._target:
                        found.link_targets.add(file.resolve())
                        found.folders.add(file.resolve().parent)
        return found


def _project_folder(folder: Path) -> Path:
    if (config := find_config(folder)) is not None:
        return config.parent
    if folder.is_relative_to(Path.cwd()):
        return Path.cwd()
    while (folder / "__init__.py").exists():
        folder = folder.parent
    return folder


def _events(folders: set[Path]) -> Generator[set[Path]]:
    """Yield the paths that events name, at least once a tick. Ends if one of `folders` is gone.

    Each folder is watched by itself, because a recursive watch would spend the system's watches on `.venv`.
    """
    batches = watchfiles.watch(
        *folders,
        watch_filter=None,
        debounce=_TICK_MS,
        rust_timeout=_TICK_MS,
        yield_on_timeout=True,
        recursive=False,
        ignore_permission_denied=True,
    )
    with closing(batches), suppress(FileNotFoundError):
        for batch in batches:
            yield {Path(path) for _, path in batch}


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)
