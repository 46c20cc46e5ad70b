"""A hook in a module that the module of the functions does not import."""

from tests.core.app.hooked import app, note


@app.around_task
def inner():
    note("inner")
    yield
