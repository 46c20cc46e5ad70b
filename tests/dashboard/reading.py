"""Ask the dashboard for a page without a browser, and read its text."""

import json
import re
from contextlib import closing
from http.client import HTTPConnection

from tests.dashboard.scene import KEY

WITH_KEY = {"Authorization": f"Bearer {KEY}"}


def ask(address: str, path: str, headers: dict[str, str] = WITH_KEY, **action: object) -> tuple[int, str]:
    """The status and the first line of the response."""
    with closing(HTTPConnection(address)) as connection:
        connection.request("POST" if action else "GET", path, json.dumps(action) if action else None, headers)
        response = connection.getresponse()
        assert response.headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'self';")
        return response.status, response.readline().decode()


def text_of(html: str) -> str:
    return " ".join(re.sub("<[^>]*>", "", html).split())
