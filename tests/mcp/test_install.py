"""`converge work install`. tests/real_clients shows that clients accept what it writes."""

import json
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from converge.mcp_server._work.commands import work
from converge.mcp_server._work.install import FILES


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:team.db")


def install(*arguments: str) -> Result:
    return CliRunner().invoke(work, ["install", *arguments], catch_exceptions=False)


@pytest.mark.parametrize("client", FILES)
def test_it_writes_what_it_prints_and_only_when_asked(client: str, tmp_path: Path) -> None:
    printed = install(client).stdout
    assert f"sqlite:{tmp_path}/team.db" in printed
    assert [*tmp_path.iterdir()] == []
    for _ in range(2):
        install(client, "--write")
        assert FILES[client].read_text() == printed


def test_other_settings_stay() -> None:
    mine = '# mine\nmodel = "m"\n\n[mcp_servers.other]\ncommand = "x"\n'
    FILES["codex"].parent.mkdir()
    FILES["codex"].write_text(mine)
    FILES["claude"].write_text('{"mcpServers": {"other": {}}}')
    install("codex", "--write")
    install("claude", "--write")
    assert FILES["codex"].read_text().startswith(mine)
    assert tomllib.loads(FILES["codex"].read_text())["mcp_servers"]["converge"]["required"]
    assert [*json.loads(FILES["claude"].read_text())["mcpServers"]] == ["other", "converge"]


@pytest.mark.parametrize("text", ["{ // a comment\n}", "[]", '{"mcp": 1}'])
def test_a_file_that_cannot_be_parsed_is_left_alone(text: str) -> None:
    FILES["opencode"].write_text(text)
    assert "opencode.json was not changed" in install("opencode", "--write").stderr
    assert FILES["opencode"].read_text() == text


@pytest.mark.parametrize("client", FILES)
def test_no_secret_is_written(client: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOOR", "sesame")
    remote = install(client, "--url", "https://team.example/mcp", "--token-env", "DOOR").output
    local = install(client, "--store", "postgres://ann:sesame@db/team").output
    assert ("DOOR" in remote, "config file" in local, "sesame" in remote + local) == (True, True, False)


def test_a_file_whose_other_settings_would_change_is_left_alone() -> None:
    mine = 'mcp_servers.other.command = "x"\nsandbox_mode = "read-only"\n'
    FILES["codex"].parent.mkdir()
    FILES["codex"].write_text(mine)
    install("codex", "--write")
    assert tomllib.loads(FILES["codex"].read_text())["sandbox_mode"] == "read-only"


def test_a_second_install_keeps_what_the_user_added_unless_the_server_is_another() -> None:
    install("codex", "--write")
    mine = FILES["codex"].read_text() + 'env_vars = ["PGPASSWORD"]\n\n# mine\n[tui]\n'
    FILES["codex"].write_text(mine)
    install("codex", "--write", "--pool", "shop")
    assert FILES["codex"].read_text() == mine.replace('"team"', '"shop"')
    install("codex", "--write", "--url", "https://one.example/mcp", "--token-env", "ONE")
    install("codex", "--write", "--url", "https://two.example/mcp")
    assert [*tomllib.loads(FILES["codex"].read_text())["mcp_servers"]["converge"]] == ["url", "required"]
