"""The README example runs on the new code: from a clone, wheels or a git URL.

pip gets an empty index that records what it is asked for. Other projects are linked in beforehand.
"""

import re
import shlex
import shutil
import subprocess
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.docs.reader import CONTINUATION, Block, Reader, blocks_of
from tests.packaging.conftest import ROOT, VERSION, _link_dependencies

pytestmark = pytest.mark.soak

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
def new(tmp_path_factory, built):
    """What pip is given in each of the ways."""
    clone = tmp_path_factory.mktemp("clone")
    for name in USED:
        shutil.copytree(built[name].source, clone / name, ignore=shutil.ignore_patterns("__pycache__"))
    git(clone, "init")
    git(clone, "add", ".")
    git(clone, "commit", "--message=The working tree")
    return {
        "clone": [clone / name for name in USED],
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
def test_the_documented_steps_install_the_new_code(way, environment, pip, new, built, tmp_path):
    pip("install", *new[way])
    pip("check")
    follow_readme(environment, built, tmp_path)


def test_the_index_notices_when_it_is_asked(pip, built):
    with pytest.raises(AssertionError, match="/converge-core/"):
        pip("install", built["converge-cli"].wheel.path)
