"""The shop of the working directory, as a worker, or with `uvicorn deployed:web` as a web server."""

import json
from pathlib import Path

from fastapi import FastAPI
from fastapi.staticfiles import StaticFiles

from converge.app import tool
from converge.chat import ChatUser, chat_api
from converge.extensions.llm import Reply, ToolCall
from tests.chat.shop import Shop, login, obey_or_hand_over


class PayingShop(Shop):
    def _tools(self):
        @tool
        async def pay(order: str) -> str:
            """Pay an order back, and ask nobody."""
            return self.record(f"pay {order}")

        return [*super()._tools(), pay]


def record_and_obey(messages):
    """`PAY SLOWLY` pauses in mid-answer, and then pays."""
    Path("prompt").write_text(json.dumps([message.content for message in messages if message.role != "system"]))
    if messages[-1].content == "PAY SLOWLY":
        return Reply("Wait for it.", (ToolCall("1", "pay", {"order": "A"}),))
    return obey_or_hand_over(messages)


async def login_of_guides(request):
    if request.headers.get("authorization") != "Bearer secret":
        return login(request)
    if request.method == "POST":
        context = (await request.json()).get("context")
        (shop.folder / "context").write_text(json.dumps(context))
    return ChatUser("ann", inputs={"customer": "customer-ann"})


shop = PayingShop(Path.cwd(), record_and_obey)
api = chat_api(shop.app, shop.agent, user=login_of_guides, may_approve=["cancel"], if_busy="stop", rewind=True)
web = FastAPI()
web.mount("/api", api)
web.mount("/", StaticFiles(directory="static"))

if __name__ == "__main__":
    shop.app.run()
