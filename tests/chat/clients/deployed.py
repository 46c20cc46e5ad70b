"""The shop of the working directory, as a worker, or with `uvicorn deployed:web` as a web server."""

from pathlib import Path

from fastapi import FastAPI
from fastapi.staticfiles import StaticFiles

from converge.chat import chat_api
from tests.chat.shop import Shop, login

shop = Shop(Path.cwd())
web = FastAPI()
web.mount("/api", chat_api(shop.app, shop.agent, user=login, may_approve=["cancel"]))
web.mount("/", StaticFiles(directory="static", html=True))

if __name__ == "__main__":
    shop.app.run()
