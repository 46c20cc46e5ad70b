"""A program with Sentry's real SDK, whose events go to a file. Its arguments are the scenarios to run."""

import asyncio
import json
import logging
import os
import sys
from pathlib import Path

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

from converge.app import App, GiveUp
from converge.extensions.llm import LLMAgent, ScriptedProvider


class ToFile(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) is not None:
            with Path("events").open("a") as file:
                file.write(json.dumps(event) + "\n")


def init():
    integration = LoggingIntegration(event_level=logging.ERROR)
    sentry_sdk.init(transport=ToFile(), integrations=[integration], auto_enabling_integrations=False)
    sentry_sdk.set_tag("shop", "north")


app = App("memory")
log = logging.getLogger("shop")
where = os.environ.get("INIT", "import")
if where == "import":
    init()
elif where == "hook":
    app.on_process_start(init)

    @app.on_process_start
    def load_model():
        with Path("loaded").open("a") as file:
            print(os.getpid(), file=file)


class NoPrice(Exception):
    def __init__(self, item, currency):
        self.item = item

    def __str__(self):
        return f"no price for {self.item}"


def sign_in(user):
    if user:
        sentry_sdk.set_user({"id": user})
        sentry_sdk.set_tag(user, "yes")
        log.warning("%s is here", user)


def look_up(item):
    try:
        return {}[item]
    except KeyError as error:
        raise NoPrice(item, "EUR") from error


@app.task(retries=1, backoff=0, concurrency=4)
async def coroutine(user: str) -> None:
    sign_in(user)
    await asyncio.sleep(0)
    look_up("tea")


@app.task(retries=1, backoff=0, concurrency=1)
def plain(user: str) -> None:
    sign_in(user)
    look_up("tea")


@app.step
def price() -> None:
    look_up("tea")


@app.workflow
async def workflow(user: str) -> None:
    sign_in(user)
    await price()


@app.task
def complain() -> None:
    try:
        look_up("tea")
    except NoPrice:
        log.exception("no luck")


@app.task
def give_up() -> None:
    raise GiveUp("closed")


@app.task
async def pay(card: str) -> None:
    raise ValueError(f"{card} is blocked")


@app.task
def pay_plain(card: str) -> None:
    raise ValueError(f"{card} is blocked")


async def instructions(token: str) -> str:
    await asyncio.gather(pay.submit(token), pay_plain.submit(token), return_exceptions=True)
    raise PermissionError(f"{token} has expired")


if "desk" in sys.argv:  # an agent makes this process run all start hooks
    desk = app.add("desk", LLMAgent, ScriptedProvider(["hello"]), [instructions], hidden=["token"])


async def main(name):
    if name == "desk":
        handles = [desk.submit("Hi", token=os.environ["HIDDEN"])]
    elif name in ("complain", "give_up"):
        handles = [globals()[name].submit()]
    else:
        handles = [globals()[name].submit(user) for user in ("ann", "bob", "")]
    await asyncio.gather(*handles, return_exceptions=True)


if __name__ == "__main__":
    if where == "main":
        init()
    for name in sys.argv[1:]:
        app.run(main(name))
