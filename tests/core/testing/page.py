"""A page of the documentation that makes a package: its files, built, installed and run as a reader would."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

_FILE = re.compile(r"`([\w./]+\.(?:py|toml))`[^`]*:\n\n```(?:python|toml)\n(.*?)```", re.DOTALL)
_EXAMPLE = re.compile(r"`(examples/acme-\w+)`")
_ROOT = Path(__file__).parents[3]


class Page:
    """The page `docs/reference/<name>.md`."""

    def __init__(self, name: str) -> None:
        self.text = (_ROOT / "docs/reference" / f"{name}.md").read_text("utf-8")
        self.files: dict[str, str] = dict(_FILE.findall(self.text))

    def install(self, folder: Path) -> Path:
        """Put the page's files, or the example that it names, into `folder`, and install them into its `site`."""
        if example := _EXAMPLE.search(self.text):
            shutil.copytree(_ROOT / example[1], folder, dirs_exist_ok=True)
        for name, text in self.files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-build-isolation", "--no-index"]
        done = subprocess.run([*pip, "--target", "site", "."], cwd=folder, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return folder


def run(package: Path, *arguments: str) -> str:
    """What a Python with the package prints; it must succeed."""
    paths = os.pathsep.join([str(package / "site"), os.environ.get("PYTHONPATH", "")])
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=package,
        env=os.environ | {"PYTHONPATH": paths},
        capture_output=True,
        text=True,
        check=False,
        timeout=240,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
