"""A batch is the cells that share their workers and one interruption. Here are all batches, and samples of them."""

import random

from attrs import frozen

from tests.matrix.cells import cells_of
from tests.matrix.deployment import Deployment
from tests.matrix.interruptions import INTERRUPTIONS, has_model
from tests.matrix.shop.callers import CALLERS
from tests.matrix.vendor import DEFAULT_MODEL

CALLERS_IN_A_BATCH = 4
OTHER_MODELS = ("same", "swap", "reword")
WITH_OTHER_MODELS = ("deploy_in", "error_after")


@frozen
class Batch:
    interruption: str
    cells: list
    model: str = DEFAULT_MODEL

    def run(self, folder, address, *, workers=1):
        """Run the cells to their end, and return the facts of each."""
        interruption = INTERRUPTIONS[self.interruption]
        with Deployment(folder, address, self.cells, interruption.settings, self.model) as deployment:
            for cell in self.cells:
                interruption.set_trap(deployment.world, cell)
            for number in range(workers):
                deployment.add_machine(f"machine-{number + 1}").start_worker()
            if workers > 1:
                deployment.wait_for_workers()  # or the first would take all the cells
            deployment.start_cells(deployment.machines[0])
            interruption.strike(deployment)
            return deployment.finish()


def all_batches():
    """Return each cell under each interruption that applies to it, by a name for the batch."""
    variants = [(name, DEFAULT_MODEL) for name in INTERRUPTIONS]
    variants += [(name, model) for name in WITH_OTHER_MODELS for model in OTHER_MODELS]
    names = list(CALLERS)
    groups = [names[start : start + CALLERS_IN_A_BATCH] for start in range(0, len(names), CALLERS_IN_A_BATCH)]
    batches = {}
    for name, model in variants:
        for callers in groups:
            cells = [cell for cell in cells_of(callers) if INTERRUPTIONS[name].applies_to(cell)]
            if model != DEFAULT_MODEL:
                cells = [cell for cell in cells if has_model(cell)]
            if cells:
                batches["-".join([name, model, *callers])] = Batch(name, cells, model)
    return batches


def sample(interruption, seed, callers=CALLERS):
    """Return a batch with each of `callers` and each callee at least once, if `interruption` applies to it."""
    chance = random.Random(f"{seed} {interruption}")
    candidates = [cell for cell in cells_of(callers) if INTERRUPTIONS[interruption].applies_to(cell)]
    chance.shuffle(candidates)
    cells = []
    for wanted_news in (2, 1):  # first the cells that bring both a new caller and a new callee
        for cell in candidates:
            is_new_caller = all(other.caller_name != cell.caller_name for other in cells)
            is_new_callee = all(other.callee_name != cell.callee_name for other in cells)
            if is_new_caller + is_new_callee == wanted_news:
                cells.append(cell)
    return Batch(interruption, cells)
