"""Run the support chat's agents and its web server in one process, and open the page."""

import argparse
import asyncio
import logging
import os
import socket
import sys
import threading
import webbrowser
from contextlib import suppress
from pathlib import Path

import uvicorn

from converge.core.errors import ConvergeError

HERE = Path(__file__).resolve().parent
PORT = 8000


def listen(port: int) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", port))
    except OSError:
        print(f"Port {port} is not available, so the chat takes another.")
        return socket.create_server(("127.0.0.1", 0))


async def serve(listener: socket.socket, *, opens_browser: bool) -> None:
    # These imports create the agents, so they wait until the model is chosen.
    from support import app
    from support_web import web

    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    command = Path(sys.executable).with_name("converge")
    # An open answer must not hold up Ctrl+C. The page resumes that answer after the next start.
    server = uvicorn.Server(uvicorn.Config(web, log_level="warning", timeout_graceful_shutdown=1))
    # Uvicorn would log a traceback for each response that it cuts off then.
    logging.getLogger("uvicorn.error").addFilter(lambda _record: not server.should_exit)
    async with app.workers():
        print(f"The chat is at {url} until you press Ctrl+C.")
        print(f"To approve a refund as the staff: cd {HERE} && {command} dashboard", flush=True)
        if opens_browser:  # in a thread, because some browsers return only when they are closed
            threading.Thread(target=webbrowser.open, args=[url], daemon=True).start()
        await server.serve([listener])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", metavar="VENDOR:NAME", help="a real model, such as openai:gpt-5.4-mini")
    parser.add_argument("--port", type=int, default=PORT)
    parser.add_argument("--no-browser", action="store_true", help="only print the address")
    arguments = parser.parse_args()
    if arguments.model:
        os.environ["SUPPORT_MODEL"] = arguments.model
    os.chdir(HERE)  # where converge.toml names the store
    try:
        with listen(arguments.port) as listener, suppress(KeyboardInterrupt):
            asyncio.run(serve(listener, opens_browser=not arguments.no_browser))
    except ConvergeError as error:  # such as a missing key
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    main()
