"""The README's plugin and the guide to `AgentRuntime` run from wheels, with only the distributions that they need."""

import re
import shlex
import subprocess
import sys
from contextlib import closing

import pytest

from tests.docs.reader import Block, Reader, blocks_of
from tests.packaging.conftest import FOLDERS, ROOT, clean_environ

pytestmark = pytest.mark.slow

README = ROOT / "README.md"
GUIDE = ROOT / "docs/agent-runtime.md"
LIST_DISTRIBUTIONS = """
import importlib.metadata, json
print(json.dumps([found.name for found in importlib.metadata.distributions()]))
"""


def named_by_install_line(page):
    """Return the folders of the distributions that `page` tells its reader to install."""
    (line,) = [line for block in blocks_of(page) for line in block.unwrapped.splitlines() if "pip install" in line]
    return set(re.findall(r"\./(converge-[\w-]+)", line))


def install(environments, label, folders):
    environment = environments.new(label, dict.fromkeys(sorted(folders), "wheel"))
    assert {FOLDERS[name] for name in environment.evaluate(LIST_DISTRIBUTIONS) if name in FOLDERS} == folders
    return environment


def test_the_plugin_of_the_readme_is_selected_by_name_once_it_is_installed(environments):
    environment = install(environments, "readme-plugin", {"converge-core", "converge-llm"})
    project = environment.folder / "empty"  # where `environment.run` runs
    (project / "parrot").mkdir()
    for name in ("parrot/parrot.py", "parrot/pyproject.toml", "polly.py"):
        (text,) = [block.text for block in blocks_of(README) if block.text.startswith(f"# {name}\n")]
        (project / name).write_text(text)

    without_plugin = environment.run("python", "polly.py", check=False)
    assert without_plugin.returncode != 0
    assert "'parrot'" in without_plugin.stderr

    # The tests' own Python builds the plugin, because the new environment has no build backend and no index.
    (source,) = re.findall(r"`pip install (\S+)`", README.read_text())
    build = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-index", "--no-build-isolation", source]
    subprocess.run(build, cwd=project, env=clean_environ(), check=True, timeout=120)
    (wheel,) = project.glob("*.whl")
    installed = environment.pip("install", str(wheel))
    assert installed.returncode == 0, installed.stderr

    (shown,) = re.findall(r"print\(.*  # (.*)", (project / "polly.py").read_text())
    with_plugin = environment.run("python", "polly.py")
    assert (with_plugin.stdout, with_plugin.stderr) == (f"{shown}\n", "")


def test_the_guide_to_the_runtime_needs_only_four_distributions(environments, tmp_path):
    folders = named_by_install_line(GUIDE)
    assert folders == {"converge-core", "converge-llm", "converge-websocket", "converge-storage-file"}
    environment = install(environments, "runtime-guide", folders)
    activate = f"$ . {shlex.quote(str(environment.folder))}/bin/activate\n$ command -v python\n{environment.python}\n"
    with closing(Reader(tmp_path, {})) as reader:
        reader.follow([Block(GUIDE.name, "", "console", activate), *blocks_of(GUIDE)])
    assert list(tmp_path.glob("project/data/*/task*.record"))
