"""A plain function whose process dies after its first run. It uses no SDK, which would take seconds to import."""

import json
import os
from pathlib import Path

import httpx2

from converge.app import App, current_call
from converge.extensions.llm import once, relay

app = App("memory")


@app.task(retries=1, backoff=0, budget={"requests": 4}, isolation="process")
def shop(base_url: str, folder: str) -> str:
    @once
    def order(item):
        Path(folder, f"{item}-{os.urandom(4).hex()}").touch()

    messages = []
    with relay(base_url) as url, httpx2.Client(verify=False, base_url=url) as http:
        while True:
            response = http.post("/chat/completions", json={"model": "m", "messages": messages})
            messages.append(reply := response.json()["choices"][0]["message"])
            if "tool_calls" not in reply:
                break
            order(**json.loads(reply["tool_calls"][0]["function"]["arguments"]))
    if current_call().epoch == 1:
        os.kill(os.getpid(), 9)
    return reply["content"]


greeter = App("memory")


@greeter.task(retries=0, isolation="process")
def greet(base_url: str) -> None:
    with relay(base_url) as url, httpx2.Client(verify=False, base_url=url) as http:
        http.post("/chat/completions", json={"model": "gpt-4o", "messages": []})
