"""Nothing that a release offered is gone. To rename something, keep the old name and let it warn."""

import shutil
import sys
import warnings
from functools import wraps

import attrs
import pytest

from converge.application import config
from converge.cli.main import cli
from converge.coordination.task_manager import TaskManager
from converge.core import errors
from converge.extensions.storage.sqlite import SQLiteStore
from converge.plugins import default_manager
from tests.platforms import require_dask
from tests.releases import routes
from tests.releases.interfaces import interfaces, metrics
from tests.releases.python_api import KINDS, python_losses
from tests.releases.recorded import FIRST_RELEASE, FOLDER, RELEASES, ROOT
from tests.releases.signatures import broken_calls
from tests.releases.snapshot import read_snapshot

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")
SECOND_RELEASE = "e48f21c"


def api_of(release):
    return read_snapshot(FOLDER / release / "api.txt")


def removed_early():
    lines = (FOLDER / FIRST_RELEASE / "removed.txt").read_text("utf-8").splitlines()
    return {line for line in lines if line and not line.startswith("#")}


def losses(entries, served):
    require_dask()  # every plugin is loaded, for its options
    offered = {*interfaces(ROOT), *served}
    others = {entry for entry in entries if entry.split()[0] not in KINDS}
    return {*python_losses(entries), *(others - offered)}


@pytest.fixture(scope="module")
def served():
    return set(routes.routes())


@pytest.mark.parametrize("release", RELEASES)
def test_everything_that_a_release_offered_is_still_there(release, served):
    lost = losses(api_of(release), served)
    excused = removed_early() if release == FIRST_RELEASE else set()
    assert not (gone := "\n".join(sorted(lost - excused))), f"programs written for {release} need these:\n{gone}"
    assert not (back := "\n".join(sorted(excused - lost))), f"these work again; delete them from removed.txt:\n{back}"


def test_nothing_that_the_second_release_had_is_excused():
    assert removed_early() & api_of(SECOND_RELEASE).keys() == set()


def test_planted_removals_are_found(served, monkeypatch):
    run = cli.get_command(None, "run")
    monkeypatch.setitem(sys.modules, "converge.coordination.consensus", None)
    monkeypatch.delattr("converge.core.topic.Topic")
    monkeypatch.delattr(TaskManager, "requeue")
    monkeypatch.setattr(TaskManager, "get_task", lambda self: None)
    monkeypatch.setattr(errors, "StoreError", type("StoreError", (Exception,), {}))
    monkeypatch.setattr("converge.runtime.errors.ConfigError.__init__", lambda self, place, problem: None)
    monkeypatch.delattr("converge.runtime.lifecycle.LifecycleSpecs.converge_task_claimed")
    monkeypatch.setattr(SQLiteStore, "converge_options", attrs.make_class("Options", ["path"]))
    monkeypatch.setattr(config, "Config", attrs.make_class("Config", ["store"]))
    monkeypatch.delitem(cli.get_command(None, "store").commands, "copy")
    monkeypatch.setattr(run, "params", [each for each in run.params if "--progress" not in each.opts])
    others = [plugin for plugin in default_manager().list() if plugin.name != "veto"]
    monkeypatch.setattr(default_manager(), "list", lambda kind=None: [p for p in others if kind in (None, p.kind)])
    assert losses(api_of(SECOND_RELEASE), served) >= {
        "module converge.coordination.consensus",
        "name converge.core.topic:Topic",
        "member converge.coordination.task_manager:TaskManager.requeue",
        "member converge.coordination.task_manager:TaskManager.get_task lost task_id",
        "base converge.core.errors:StoreError.ConvergeError",
        "member converge.runtime.errors:ConfigError.place",
        "hook converge_task_claimed",
        "option store:sqlite.durability",
        "config run.until",
        "command converge store copy",
        "flag converge run --progress",
        "plugin governance:veto",
    }


def test_a_removed_metric_or_label_is_found(tmp_path):
    reference = shutil.copytree(ROOT / "docs/reference", tmp_path / "docs/reference") / "metrics.toml"
    text = reference.read_text("utf-8").replace("converge_tasks{state}", "converge_tasks")
    reference.write_text(text.replace("converge_dead_letters_total", "converge_other_total"), "utf-8")
    assert set(metrics(ROOT)) - set(metrics(tmp_path)) == {
        "metric converge_tasks.state",
        "metric converge_dead_letters_total",
        "metric converge_messages_parked_total",
    }


@pytest.mark.soak
def test_a_route_that_is_not_served_is_found(monkeypatch):
    monkeypatch.setattr(routes, "config_keys", list)  # the run gets no token, so it has no task API
    assert "route run POST /tasks/{task}" in losses(api_of(SECOND_RELEASE), routes.routes())


@wraps(lambda *, new=None: None)
def renamed(**options):
    if "old" in options:
        warnings.warn("old= is deprecated", DeprecationWarning, stacklevel=2)
        options["new"] = options.pop("old")
    return renamed.__wrapped__(**options)


@pytest.mark.parametrize(
    ("old", "function", "problems"),
    [
        ("(a, *, b=)", lambda a=1, b=2, c=3: None, []),
        ("(a, /)", lambda b: None, []),
        ("(*, old=, older=)", renamed, ["lost older"]),
        ("(old=)", renamed, ["moved old"]),
        ("(a, b)", lambda b, a: None, ["moved a", "moved b"]),
        ("(a)", lambda *, a: None, ["moved a"]),
        ("(a)", lambda a, /: None, ["lost a"]),
        ("(*, a=)", lambda **options: None, ["lost a"]),
        ("(*a, **b)", lambda: None, ["lost *a", "lost **b"]),
        ("(a=)", lambda a, b: None, ["requires a", "requires b"]),
        ("async ()", lambda: None, ["changed between async and plain"]),
        ("()", property(), ["has no signature"]),
    ],
)
def test_a_signature_must_accept_every_old_call(old, function, problems):
    assert list(broken_calls(old, function)) == problems
