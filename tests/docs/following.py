"""Follows the blocks of a page with free ports, and with a database of its own if the page names one."""

import re
from contextlib import ExitStack, closing
from pathlib import Path

from local_postgres import LocalPostgres

from tests.docs.reader import Block, Reader, free_port

RUNNABLE = ("python", "console", "sh")
DATABASE = "postgresql://converge@db/agents"


def follow(blocks: list[Block], home: Path) -> None:
    text = "".join(block.text for block in blocks if not block.is_excused)
    replacements = {port: free_port() for port in re.findall(r"127\.0\.0\.1:(\d{4})", text)}
    replacements["converge dashboard &"] = f"converge dashboard --listen 127.0.0.1:{replacements.get('7400')} &"
    replacements["converge hub &"] = f"converge hub --port {replacements.get('8765')} &"
    with ExitStack() as stack:
        if DATABASE in text:
            replacements[DATABASE] = stack.enter_context(LocalPostgres()).url
        stack.enter_context(closing(Reader(home, replacements))).follow(blocks)
