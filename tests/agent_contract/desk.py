"""What the tests of the adapters' streams and histories share."""

import asyncio
import json

from converge.app import App
from converge.coordination.approvals import Approvals
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from tests.agent_contract.test_grants import LANGGRAPH, PYDANTIC_AI, SDK
from tests.mcp.conftest import eventually

FRAMEWORKS = {"pydantic-ai": PYDANTIC_AI, "openai-agents": SDK, "langgraph": LANGGRAPH}


def refund(order: int) -> dict[str, str]:
    """Pay back."""
    return {"receipt": f"receipt-{order}"}


async def ship(order: int) -> None:
    """Never end."""
    await asyncio.Event().wait()


async def close(order: int) -> str:
    """Close an order."""
    return f"closed-{order}"


class Desk(LoopbackServer):
    """An app and its model. That does what one word of the request says in each reply: `a:1+b:2` makes two calls."""

    def __init__(self):
        super().__init__()
        self.url = f"{self.root}/v1"
        self.app = App("memory")
        self.prompt = []

    def build(self, framework, tools=(refund, ship, close), asks=("close",)):
        return FRAMEWORKS[framework].build(self.url, "Help.", [*tools], asks)

    def respond(self, seen):
        self.prompt = [message for message in seen.body["messages"] if message["role"] != "system"]
        roles = [message["role"] for message in self.prompt]
        start = max(place for place, role in enumerate(roles) if role == "user")
        content = self.prompt[start]["content"]
        request = content if isinstance(content, str) else content[0]["text"]
        word = [*request.splitlines()[0].split(), "end"][roles[start:].count("assistant")]
        if word == "rejected":
            return Raw(b'{"error": {"message": "bad content"}}', status=400, headers={"Connection": "close"})
        asked = [call.split(":") for call in word.split("+") if ":" in call]
        # Like some local models, it uses the same ids in each reply. The Agents SDK does not allow that.
        prefix = len(roles) if "Agents/" in str(seen.headers) else ""
        calls = tuple((f"c{prefix}_{at}", name, {"order": int(order)}) for at, (name, order) in enumerate(asked))
        finish = "content_filter" if word == "filtered" else "stop"
        text = "One moment." if calls else "Fine."
        reply = Completion("gpt-4o-mini", text, calls, "tool_calls" if calls else finish, 10, 5)
        if seen.body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream", headers={"Connection": "close"})
        return Raw(json.dumps(reply.whole()).encode(), headers={"Connection": "close"})

    async def answer(self, handle, approval, *, approves=True):
        """Answer once the task has left its worker, so that a replay follows."""
        await eventually(lambda: self.app.tasks.get_task(handle.id).state.value == "pending")
        approvals = Approvals(self.app.tasks.store)
        (approvals.approve if approves else approvals.deny)(approval["id"], by="staff")
