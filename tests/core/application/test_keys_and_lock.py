"""The identities of a run, and the lock that keeps two runs from using them at once."""

import os
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
lazy from pathlib import Path

import pytest

from converge.application._keys import members, run_lock
from converge.application.config import Config, load_config
from converge.core.errors import IdentityError
from converge.runtime.errors import AlreadyRunning

pytestmark = pytest.mark.quick

HOLD = "import sys, os\nos.read(0, 1)\n"
TAKE = """
import pathlib, sys
from converge.application._keys import run_lock
with run_lock(pathlib.Path(sys.argv[1])):
    print("held", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def config(tmp_path: Path) -> Config:
    (tmp_path / "converge.toml").write_text(
        '[run]\nprocesses = 2\n[[agents]]\nuse = "a"\ncount = 3\n[[agents]]\nuse = "b"\n'
    )
    return load_config(tmp_path / "converge.toml", environment={})


@pytest.mark.guarantee("A private key never appears")
def test_keys_are_made_once_for_their_owner_only_and_found_again(config: Config) -> None:
    first = members(config)
    assert [member.name for member in first] == ["a-1", "a-2", "a-3", "b"]
    files = sorted((config.state / "keys").iterdir())
    assert [file.name for file in files] == ["a-1.pem", "a-2.pem", "a-3.pem", "b-1.pem"]
    assert os.name == "nt" or {stat.S_IMODE(file.stat().st_mode) for file in files} == {0o600}
    again = members(config)
    assert [member.identity.fingerprint for member in again] == [member.identity.fingerprint for member in first]
    assert len({member.identity.fingerprint for member in first}) == 4


def test_the_processes_of_a_run_share_its_agents_among_them(config: Config) -> None:
    shares = [[member.name for member in members(config, process)] for process in range(2)]
    assert shares == [["a-1", "a-3"], ["a-2", "b"]]


def test_processes_that_make_the_keys_at_the_same_time_agree(config: Config) -> None:
    with ThreadPoolExecutor(8) as threads:
        found = list(threads.map(lambda _: [m.identity.fingerprint for m in members(config)], range(8)))
    assert all(ids == found[0] for ids in found)


def test_a_key_that_others_may_read_or_that_is_damaged_is_an_error_naming_the_file(config: Config) -> None:
    members(config)
    key = config.state / "keys" / "b-1.pem"
    key.chmod(0o644)
    with pytest.raises(IdentityError, match=r"b-1\.pem .*chmod 600"):
        members(config)
    key.chmod(0o600)
    key.write_text("not a key")
    with pytest.raises(IdentityError, match=r"b-1\.pem"):
        members(config)


def test_a_second_run_is_refused_and_told_who_holds_the_first(tmp_path: Path) -> None:
    waits = list[float]()
    with run_lock(tmp_path / "state"):
        with (
            pytest.raises(
                AlreadyRunning, match=f"already running, in process {os.getpid()}; for more of them, stop it"
            ),
            run_lock(tmp_path / "state", timeout_sec=1.0, sleep=waits.append),
        ):
            raise AssertionError("two runs at once")
        assert sum(waits) == pytest.approx(1.0)
        with run_lock(tmp_path / "another", timeout_sec=0):
            pass
    with run_lock(tmp_path / "state", timeout_sec=0):
        pass


def test_a_run_waits_for_what_is_left_of_one_that_just_ended(tmp_path: Path) -> None:
    first = run_lock(tmp_path)
    first.__enter__()
    waits = list[float]()

    def end_first(seconds: float) -> None:
        waits.append(seconds)
        first.__exit__(None, None, None)

    with run_lock(tmp_path, sleep=end_first):
        assert len(waits) == 1


def test_a_run_that_fails_gives_the_lock_back(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="failed"), run_lock(tmp_path):
        raise ValueError("failed")
    with run_lock(tmp_path, timeout_sec=0):
        pass


def test_a_child_that_inherited_the_lock_holds_it_until_it_is_gone(tmp_path: Path) -> None:
    with run_lock(tmp_path) as lock:
        child = subprocess.Popen([sys.executable, "-c", HOLD], stdin=subprocess.PIPE, pass_fds=[lock])
        stranger = subprocess.Popen([sys.executable, "-c", HOLD], stdin=subprocess.PIPE, close_fds=False)
    with pytest.raises(AlreadyRunning), run_lock(tmp_path, timeout_sec=0):
        raise AssertionError("the child is still there")
    child.communicate(timeout=30)
    with run_lock(tmp_path, timeout_sec=0):  # a child that was not handed the lock has none
        assert stranger.poll() is None
    stranger.communicate(timeout=30)


def test_sigkill_frees_the_lock(tmp_path: Path) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", TAKE, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    with holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "held\n"
        with (
            pytest.raises(AlreadyRunning, match=f"already running, in process {holder.pid};"),
            run_lock(tmp_path, timeout_sec=0),
        ):
            raise AssertionError("two runs at once")
        holder.kill()
        holder.wait(timeout=30)
    with run_lock(tmp_path, timeout_sec=0):
        pass


def test_a_second_run_is_refused_without_flock_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "fcntl", None)
    for _ in range(2):
        with (
            run_lock(tmp_path),
            pytest.raises(AlreadyRunning, match=str(os.getpid())),
            run_lock(tmp_path, timeout_sec=0),
        ):
            pass


@pytest.mark.guarantee("A private key never appears")
@pytest.mark.skipif(os.name != "posix" or os.geteuid() != 0, reason="only root can give a file to another user")
@pytest.mark.parametrize("theirs", ["keys", "keys/a-1.pem", "keys/b-1.pem", "linked.pem"])
def test_a_key_or_link_or_key_folder_of_another_user_is_refused(config: Config, theirs: str) -> None:
    members(config)
    link = config.state / "keys" / "b-1.pem"
    link.symlink_to(link.rename(config.state / "linked.pem"))
    members(config)
    os.lchown(config.state / theirs, 1000, 1000)
    with pytest.raises(IdentityError, match=r"belongs to user 1000, .*run as that user"):
        members(config)


def test_a_key_folder_that_others_may_write_to_is_refused(config: Config) -> None:
    members(config)
    assert stat.S_IMODE((config.state / "keys").stat().st_mode) == 0o700
    (config.state / "keys").chmod(0o777)
    with pytest.raises(IdentityError, match="others can replace the keys; run: chmod 700") as refusal:
        members(config)
    assert "on a Windows drive in WSL, move the project" in str(refusal.value)


def test_the_lock_of_a_run_does_not_follow_a_link(tmp_path: Path) -> None:
    (tmp_path / "ours").write_text("precious")
    (tmp_path / "run.lock").symlink_to(tmp_path / "ours")
    with pytest.raises(OSError, match=r"run\.lock"), run_lock(tmp_path):
        pass
    assert (tmp_path / "ours").read_text() == "precious"
