"""The README example runs on the new code: from a clone, wheels or a git URL, fresh and over 0.1.

pip gets an empty index that records what it is asked for. Other projects are linked in beforehand.
"""

import json
import re
import shlex
import shutil
import subprocess
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.docs.reader import CONTINUATION, Block, Reader, blocks_of
from tests.packaging.conftest import ROOT, VERSION, _build, _link_dependencies

pytestmark = pytest.mark.soak

RELEASE = "e48f21c"
USED = ("converge-core", "converge-cli", "converge-storage-sqlite")
WAYS = ("clone", "wheels", "git")


def git(folder, *arguments):
    author = ["-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *author, *arguments], cwd=folder, check=True, capture_output=True)


def documented(page, containing):
    text = CONTINUATION.sub(" ", (ROOT / page).read_text())
    (line,) = re.findall(rf"(?m)^\$ pip install (.*{containing}.*)$", text)
    return shlex.split(line)


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """The wheels of the release."""
    folder = tmp_path_factory.mktemp("release")
    git(ROOT, "archive", f"--output={folder / 'source.tar'}", RELEASE, *USED)
    shutil.unpack_archive(folder / "source.tar", folder, filter="data")
    return _build(*(("build_wheel", folder / name, folder) for name in USED))


@pytest.fixture(scope="module")
def new(tmp_path_factory, built):
    """What pip is given in each of the ways."""
    clone = tmp_path_factory.mktemp("clone")
    for name in USED:
        shutil.copytree(built[name].source, clone / name, ignore=shutil.ignore_patterns("__pycache__"))
    git(clone, "init")
    git(clone, "add", ".")
    git(clone, "commit", "--message=The working tree")
    return {
        "clone": [clone / word for word in documented("docs/reference/upgrade-older.md", "converge-core")],
        "wheels": [built[name].wheel.path for name in USED],
        "git": [word.replace("$URL", clone.as_uri()) for word in documented("docs/install.md", "subdirectory")],
    }


@pytest.fixture
def environment(environments, built, request):
    environment = environments.empty(request.node.name.replace("[", "-").strip("]"), {})
    requirements = [text for name in USED for text in built[name].wheel.requirements]
    _link_dependencies([*requirements, "hatchling"], {""}, environment.site_packages)
    return environment


@pytest.fixture
def pip(environment):
    asked = []

    class Index(BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            self.send_error(404)

    def run(command, *arguments):
        options = ["--no-build-isolation", "--no-compile", "--no-cache-dir"] if command == "install" else []
        done = environment.pip(command, *options, *map(str, arguments), index=f"http://127.0.0.1:{server.server_port}")
        assert asked == []
        assert done.returncode == 0, done.stdout + done.stderr

    with HTTPServer(("127.0.0.1", 0), Index) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield run
        server.shutdown()
        thread.join()


def follow_readme(environment, built, home):
    """Check that the new code is installed, and run the example with it."""
    for name in USED:
        wheel = built[name].wheel
        assert all((environment.site_packages / path).read_bytes() == wheel.files[path] for path in wheel.paths)
    assert environment.run("converge", "--version").stdout == f"converge {VERSION} (core {VERSION})\n"
    activate = Block("README.md", "", "sh", f". {shlex.quote(str(environment.folder))}/bin/activate")
    with closing(Reader(home, {})) as reader:
        reader.follow([activate, *blocks_of(ROOT / "README.md")])


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("before", ["nothing", RELEASE])
def test_the_documented_steps_install_the_new_code(way, before, environment, pip, old, new, built, tmp_path):
    if before == RELEASE:
        pip("install", *old)
        pip("uninstall", "-y", "converge-cli")
    pip("install", *new[way])
    pip("check")
    follow_readme(environment, built, tmp_path)


@pytest.mark.parametrize("way", WAYS)
def test_installing_over_the_old_name_works_and_says_how_to_remove_it(way, environment, pip, old, new, built, tmp_path):
    pip("install", *old)
    pip("install", *new[way])
    follow_readme(environment, built, tmp_path)
    assert "pip uninstall -y converge-cli && pip install" in environment.run("converge", "--version").stderr

    pip("uninstall", "-y", "converge-cli")
    pip("install", *new[way], *([] if way == "clone" else ["--force-reinstall", "--no-deps"]))
    pip("check")
    assert environment.run("converge", "--version").stderr == ""


def test_a_plugin_from_the_old_template_works_whether_installed_before_or_after(environment, pip, old, new):
    pip("install", *old)
    for name in ("before", "after"):
        environment.run("converge", "plugins", "new", "command", name)
    pip("install", environment.folder / "empty/converge-command-before")
    pip("uninstall", "-y", "converge-cli")
    pip("install", *new["wheels"])
    pip("install", "--no-deps", environment.folder / "empty/converge-command-after")
    checked = json.loads(environment.run("converge", "plugins", "check", "--json").stdout)
    assert {"before", "after"} <= {plugin["name"] for plugin in checked if plugin["status"] == "ok"}


def test_the_command_of_an_editable_install_says_what_to_do_after_a_pull(environment, pip, old, built):
    pip("install", *old)
    for name in USED:  # new code under the old metadata
        shutil.copytree(built[name].source / "src", environment.site_packages, dirs_exist_ok=True)
    assert "it is now converge-commands" in environment.run("converge", "--version").stderr


def test_the_index_notices_when_it_is_asked(pip, built):
    with pytest.raises(AssertionError, match="/converge-core/"):
        pip("install", built["converge-cli"].wheel.path)
