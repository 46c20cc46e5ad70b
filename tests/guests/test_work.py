"""A guest's tasks keep the host's rules, with two gateways on SQLite and on PostgreSQL."""

from converge.app import App, emit
from converge.guests import guest


def lab():
    app = App()

    @app.task
    async def ocr(pages: int) -> int:
        for page in range(pages):
            await emit({"page": page})
        return 300 * pages

    return app


async def test_an_unchanged_app_works_as_a_guest_and_streams_its_progress(host):
    async with App(host.store) as app, host.visit(lab(), host.invite("lab")):
        handle = guest("lab", app).submit("ocr", pages=3)
        assert [item async for _, item in handle.stream()] == [{"page": page} for page in range(3)]
        assert await handle == 900
