"""The app of a batch, with the callers and callees of its cells. `converge run` runs it.

As a script, it starts the cells from outside any task, as a web process would.
"""

from converge.app import App

from .callees import CALLEES
from .callers import CALLERS
from .settings import Settings
from .work import Work

settings = Settings.from_environment()
cells = {cell: cell.split(".") for cell in settings.cells}
app = App(executor={"use": "standard", "tool_timeout_sec": 900})  # a held call waits as long as the test wants


def add_callees():
    names = sorted({callee for _, callee in cells.values()})
    return {name: CALLEES[name].add(app, f"pay_{name}", settings) for name in names}


def add_callers(work):
    names = sorted({caller for caller, _ in cells.values()})
    return {name: CALLERS[name].add(app, f"by_{name}", settings, work) for name in names}


def work_in_process(cell: str) -> str:
    """A task's process finds its function by importing this module."""
    return work.do_blocking(cell)


is_customer = __name__ == "__main__"
work = Work({} if is_customer else add_callees(), work_in_process)  # only a worker needs the callees
starters = add_callers(work)

if is_customer:
    for cell, (caller, _) in cells.items():
        starters[caller](cell)
