"""What every caller does: it calls the callee of its cell, and then has a little left to do."""

from .world import Place, the_world


class Work:
    """`calls` has the `Call` of each callee, by name. `importable` is `do_blocking` as a global of the program."""

    def __init__(self, calls, importable):
        self.importable = importable
        self._calls = calls

    async def call_callee(self, cell):
        the_world().note(cell, "start")
        await self._call_of(cell).awaited(cell)

    async def do(self, cell):
        await self.call_callee(cell)
        await finish(cell)
        return "worked"

    def do_blocking(self, cell):
        world = the_world()
        world.note(cell, "start")
        with world.noting(cell, "plain function"):  # it may outlive its task, and the test waits for it
            self._call_of(cell).blocking(cell)
            world.reach_blocking(cell, Place.END)
        return "worked"

    def _call_of(self, cell):
        _caller, callee = cell.split(".")
        return self._calls[callee]


async def finish(cell: str) -> None:
    await the_world().reach(cell, Place.END)
