"""The page's files have the types that a browser demands, whatever the registry of Windows says."""

import mimetypes

import httpx
import pytest

from converge.app import App
from converge.chat import ChatUser, chat_api
from converge.extensions.llm import LLMAgent, ScriptedProvider


@pytest.mark.parametrize(
    ("path", "content_type"), [("/", "text/html"), ("/page.js", "text/javascript"), ("/style.css", "text/css")]
)
async def test_a_file_has_its_own_type(path, content_type, monkeypatch):
    mimetypes.init()
    for suffix in (".html", ".js", ".css"):
        monkeypatch.setitem(mimetypes.types_map, suffix, "text/plain")
    app = App()
    desk = app.add("desk", LLMAgent, provider=ScriptedProvider([]))
    web = chat_api(app, desk, user=lambda request: ChatUser("ann"), page=True)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://127.0.0.1") as client:
        response = await client.get(path)
    assert response.headers["content-type"] == f"{content_type}; charset=utf-8"
