"""Every command finds its store by one rule: --store, CONVERGE_STORE, then the project's converge.toml."""

from pathlib import Path

import pytest

from converge.application import named_store
from converge.core.identity import Identity
from converge.dashboard._server import Dashboard


@pytest.fixture(autouse=True)
def below(converge, tmp_path, monkeypatch):
    (tmp_path / "converge.toml").write_text('[store]\nuse = "sqlite"\npath = "project.db"\n')
    folder = tmp_path / "shop" / "views"
    folder.mkdir(parents=True)
    monkeypatch.delenv("CONVERGE_STORE", raising=False)
    monkeypatch.chdir(folder)
    assert converge("submit", "add", "--id", "sum").out == "sum\n"
    return folder


def test_commands_in_a_subfolder_use_the_store_of_the_project(converge, below):
    assert converge("why", "sum").out == "No agent is running.\n"
    assert converge("store", "ls", "--prefix", "task:").out == "task:sum\n"
    assert converge("store", "get", "task:sum").code == converge("approvals", "list").code == 0
    findings = converge("doctor").out
    assert "converge.toml is valid" in findings
    assert "1 task stuck" in findings
    assert [*below.iterdir()] == []


def test_the_dashboard_in_a_subfolder_shows_the_project(converge, tmp_path, monkeypatch):
    pages = []
    monkeypatch.setattr(Dashboard, "serve", lambda self, _: pages.append(self._pages.render("tasks", {})))
    monkeypatch.setattr("os.nice", lambda _: None)  # this process lives on
    monkeypatch.setattr("gc.freeze", lambda: None)
    link = converge("dashboard", "--listen", "127.0.0.1:0").out
    assert (tmp_path / ".converge/dashboard.key").read_text() in link
    assert "#/task?id=sum" in pages[0]


def test_a_name_goes_before_the_variable_and_that_before_the_project(tmp_path, monkeypatch):
    assert named_store().path == tmp_path / "project.db"
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:variable.db")
    assert named_store().text == "sqlite:variable.db"
    assert named_store("sqlite:given.db").text == "sqlite:given.db"


def test_the_names_of_the_projects_agents_are_known_with_any_store(tmp_path):
    (tmp_path / ".converge/keys").mkdir(parents=True)
    identity = Identity.generate()
    identity.save(tmp_path / ".converge/keys/adder-1.pem")
    assert named_store().agent_names() == named_store("sqlite:x.db").agent_names() == {identity.fingerprint: "adder"}


def test_a_nested_project_does_not_use_the_store_of_the_outer_one(converge, below):
    (below.parent / "pyproject.toml").touch()
    assert "Which store?" in converge("tasks").err
    assert converge("store", "ls").code == converge("dashboard").code == 2


@pytest.mark.parametrize("arguments", [("copy", "memory", "", "--overwrite"), ("check", "", "--repair")])
def test_an_empty_argument_does_not_stand_for_the_default_store(converge, arguments):
    assert "is empty; is a shell variable not set?" in converge("store", *arguments).err
    assert converge("why", "sum").code == 0


@pytest.mark.parametrize("path", ["shop.db", "./data/shop.db"])
def test_three_slashes_that_look_relative_are_refused(converge, path):
    assert f"write sqlite:{path} for the present folder" in converge("tasks", "--store", f"sqlite:///{path}").err


def test_three_slashes_keep_their_meaning_if_it_is_clear_or_the_file_exists(tmp_path):
    assert named_store("sqlite:///srv/shop.db").path == Path("/srv/shop.db")
    assert named_store("sqlite:////shop.db").path == Path("/shop.db")
    (tmp_path / "shop.db").touch()
    from_root = (tmp_path / "shop.db").relative_to(tmp_path.anchor).as_posix()
    assert named_store(f"sqlite:///./{from_root}").path == Path("/", from_root)
