"""`make screenshots`: the pictures of docs/dashboard.md."""

from __future__ import annotations

import base64
import sys
from pathlib import Path

from converge.extensions.storage.memory import MemoryStore
from tests.dashboard.browser import chromium
from tests.dashboard.scene import KEY, fill, serving

SHOTS = [  # file, page, its heading, width, colour scheme
    ("now", "now", "need you", 1080, "light"),
    ("task", "task?id=book:proof", "book:proof", 1080, "dark"),
    ("approvals", "approvals", "Approvals", 390, "light"),
]


def main(folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    fill(store := MemoryStore())
    with serving(store) as url, chromium() as browser:
        browser.open(f"{url}#key={KEY}")
        browser.see("need you")
        for name, page, heading, width, scheme in SHOTS:
            browser.emulate(width, 400, scheme)
            browser.open(f"{url}#/{page}")
            browser.see(heading, "h1")
            browser.emulate(width, browser.evaluate("document.documentElement.scrollHeight"), scheme)
            picture = base64.b64decode(browser.call("Page.captureScreenshot")["data"])
            (folder / f"dashboard-{name}.png").write_bytes(picture)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
