"""Tasks that return what they are given. Worker processes import this, so it does not import pytest."""

from converge.app import App, receive

app = App()


@app.task
def echo(value):
    return value


@app.workflow
async def relay():
    return await receive("e", object)
