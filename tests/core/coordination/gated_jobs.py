"""A plain function that uses a gated feature in a task process."""

from converge.app import App
from tests.core.coordination import made_up_feature

app = App()


@app.task
async def paint() -> None:
    pass


@app.task
def order() -> str:
    made_up_feature.install()
    return made_up_feature.coloured(paint).submit().id
