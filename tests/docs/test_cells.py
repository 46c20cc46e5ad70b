"""The cells of docs/cluster.md, on two PostgreSQL servers: each user's chat is answered and stored in one of them."""

from contextlib import closing
from dataclasses import replace

import httpx
import pytest
from local_postgres import LocalPostgres

from converge.extensions.storage.postgres import PostgresStore
from tests.docs.reader import PATIENCE_SEC, ROOT, Block, Reader, blocks_of, free_port

pytestmark = pytest.mark.slow
BLOCKS = [replace(block, note="") for block in blocks_of(ROOT / "docs/cluster.md") if "test_cells.py" in block.note]


def stored_text(url):
    with PostgresStore(url) as store:
        return repr(store.get_many(store.list("")))


def test_each_user_chats_in_their_own_cell(tmp_path):
    shop, web, commands = BLOCKS
    port = free_port()
    with LocalPostgres() as first, LocalPostgres() as second, closing(Reader(tmp_path, {"8000": port})) as reader:
        export = Block(commands.place, "", "sh", f"export CELL_0='{first.url}' CELL_1='{second.url}'")
        reader.follow([export, shop, web, commands])

        with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE_SEC, trust_env=False) as client:
            for token, text in [("a", "Where is my kettle?"), ("b", "Where is my toaster?")]:
                login = {"Authorization": f"Bearer {token}"}
                message = {"id": "m1", "role": "user", "parts": [{"type": "text", "text": text}]}
                client.post("/chat", headers=login, json={"id": "t1", "messages": [message]}).raise_for_status()
                thread = client.get("/chat/t1", headers=login).text
                assert text in thread
                assert "How can I help?" in thread
            assert client.get("/chat/t1").status_code == 401

        stored = [stored_text(server.url) for server in (first, second)]
    assert [("kettle" in text, "toaster" in text) for text in stored] == [(True, False), (False, True)]
