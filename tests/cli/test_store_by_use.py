"""With `use` given, no option of a store chooses the plugin, and the first line of a run shows no secret."""

import pytest
from attrs import frozen

from converge.extensions.storage.memory import MemoryStore
from converge.plugins import default_manager


@frozen
class Options:
    url: str


class Vault(MemoryStore):
    converge_options = Options

    def __init__(self, url):
        raise OSError(f"the vault got {len(url)} characters")


@pytest.mark.parametrize(
    ("use", "url", "shown"),
    [
        ("vault", "rediss://secret@db/0", "vault"),
        ("vault", "vault+tls://db/0", "vault"),
        ("vault", "sqlite:///x.db?token=secret", "vault"),
        ("vault", "postgresql://db/agents", "vault"),
        ("vault", "vault://ann:secret@db/0", "vault://ann:***@db/0"),
        ("postgres", "host=db password=a://secret", "postgres"),
        ("postgres", "postgresql+psycopg://ann:secret@db/a", "postgresql+psycopg://ann:***@db/a"),
    ],
)
def test_a_run_opens_the_plugin_that_use_names(converge, tmp_path, use, url, shown):
    (tmp_path / "converge.toml").write_text(
        f'[store]\nuse = "{use}"\nurl = "{url}"\n[[agents]]\nname = "idle"\nclass = "converge.core.agent:Agent"\n'
    )
    with default_manager().override("store", use, Vault):
        run, listing = converge("run"), converge("store", "ls")
    assert f"idle: running on {shown}; stop with" in run.err
    assert f"the vault got {len(url)} characters" in run.err
    assert f"the vault got {len(url)} characters" in listing.err
    assert "secret" not in run.err + listing.err
