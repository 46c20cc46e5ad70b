"""A client of a chat in the same process, and a model that calls the tools which a message names."""

import json
from base64 import b64encode
from uuid import uuid4

import httpx

from converge.extensions.llm import Reply, ToolCall

PNG = b"\x89PNG\r\n\x1a\n a chart"


def login(request):
    return request.headers.get("x-user")


def obey(messages):
    """`CALL name` calls that tool, whose result is then the answer."""
    last = messages[-1]
    if last.role == "tool":
        return last.content
    if last.content.startswith("CALL "):
        return Reply("", (ToolCall("1", last.content.split()[1], {}),))
    return "Fine."


def upload(name, data):
    return {"type": "file", "filename": name, "url": f"data:text/html;base64,{b64encode(data).decode()}"}


def message(text, *files):
    return {"id": uuid4().hex, "role": "user", "parts": [*files, {"type": "text", "text": text}]}


def summary(shown):
    """Return the texts of a message, the names of its files, and the types of its cards."""
    parts = [part for part in shown["parts"] if part["type"] in ("text", "file") or part["type"].startswith("data-")]
    return " + ".join(part.get("text") or part.get("filename") or part["type"] for part in parts)


class Client:
    def __init__(self, api, user="ann", thread="t1", root=""):
        transport = httpx.ASGITransport(api)
        self.http = httpx.AsyncClient(transport=transport, base_url=f"http://shop{root}", headers={"x-user": user})
        self.thread = thread

    async def post(self, **fields):
        return await self.http.post("/chat", json={"id": self.thread, **fields})

    async def say(self, text, *files, **fields):
        """Return the chunks of the answer."""
        response = await self.post(message=message(text, *files), **fields)
        assert response.status_code == 200, response.text
        return [json.loads(line[6:]) for line in response.text.splitlines() if line.startswith("data: {")]

    async def messages(self):
        return (await self.http.get(f"/chat/{self.thread}")).raise_for_status().json()

    async def shown(self):
        return [*map(summary, await self.messages())]

    async def threads(self):
        return (await self.http.get("/chat")).raise_for_status().json()
