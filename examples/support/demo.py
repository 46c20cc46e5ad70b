"""Run the support chat's agents and its web server in one process, and open the page."""

import argparse
import os
import sys
from pathlib import Path

from converge.chat import ChatUser, try_chat
from converge.core.errors import ConvergeError

HERE = Path(__file__).resolve().parent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", metavar="VENDOR:NAME", help="a real model, such as openai:gpt-5.4-mini")
    parser.add_argument("--port", type=int)
    parser.add_argument("--no-browser", action="store_true", help="only print the address")
    arguments = parser.parse_args()
    if arguments.model:
        os.environ["SUPPORT_MODEL"] = arguments.model
    os.chdir(HERE)  # where converge.toml names the store
    try:
        from support import app, triage  # this creates the agents, so it waits until the model is chosen
    except ConvergeError as error:
        sys.exit(f"Error: {error}")

    command = Path(sys.executable).with_name("converge")
    print(f"To approve a refund as the staff: cd {HERE} && {command} dashboard", file=sys.stderr)
    try_chat(
        app,
        triage,
        user=ChatUser("ann", inputs={"customer": "Ann"}),  # the sample login
        may_approve=["cancel_order"],  # `refund` is not listed, so it waits for the staff
        if_busy="stop",  # a new message stops an open answer
        rewind=True,  # the page offers Edit and Again
        may_delete=True,  # and Delete, in the list of chats
        tool_results=True,
        page=HERE / "page",
        port=arguments.port,
        open_browser=not arguments.no_browser,
    )


if __name__ == "__main__":
    main()
