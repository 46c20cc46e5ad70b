"""The web front of the chat. It keeps no state, so it can be restarted or run several times."""

from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.staticfiles import StaticFiles
from support import app, triage

from converge.chat import ChatUser, chat_api

LOOPBACK = ("127.0.0.1", "::1", "localhost")
PROXY_HEADERS = ("forwarded", "x-forwarded-for", "x-real-ip")


async def sample_login(request: Request) -> ChatUser | None:
    """Whoever sits at this machine is Ann. Replace this with your own login."""
    if request.client is None or request.client.host not in LOOPBACK:
        return None
    # A proxy connects from this machine too. So does the page of a site that points its name at this machine.
    is_proxied = any(name in request.headers for name in PROXY_HEADERS)
    if is_proxied or request.url.hostname not in LOOPBACK:
        return None
    return ChatUser("ann", inputs={"customer": "Ann"})


web = Starlette()
# Customers confirm their own cancellations. `refund` is not listed, so it waits for the staff.
web.mount("/api", chat_api(app, triage, user=sample_login, may_approve=["cancel_order"], tool_results=True))
web.mount("/", StaticFiles(directory=Path(__file__).with_name("page"), html=True))
