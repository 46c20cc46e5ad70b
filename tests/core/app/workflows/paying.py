"""A bank, a caller that starts over, and a person who answers its stops."""

import asyncio
from collections import Counter

from converge.app import current_call
from converge.inspection import StoreView

SAME, NEW, LEAVE = 1, None, "leave"


class Bank:
    """Ignores each request whose key it has seen."""

    def __init__(self):
        self.requests = []

    def book(self, order, euros=10):
        self.requests.append((current_call().once_key, order, euros))

    @property
    def keys(self):
        return [key for key, _order, _euros in self.requests]

    @property
    def balances(self):
        first = {key: (order, euros) for key, order, euros in reversed(self.requests)}
        balances = Counter()
        for order, euros in first.values():
            balances[order] += euros
        return dict(balances)


def run_again(app, work, *errors, answers=()):
    """Run `work` in a task that raises each of `errors` in turn after it, and then succeeds. Return its stops."""
    left = [*errors]

    @app.task(retries=len(errors) + 5, backoff=0.1)
    async def caller() -> None:
        await work()
        if left:
            raise left.pop(0)

    return run_and_answer(app, caller.submit, answers)


def run_and_answer(app, submit, answers=()):
    """Run a task and all that it causes, give each stop the next of `answers`, and return those stops."""
    stops = []
    unused = iter(answers)

    async def main():
        handle = submit()
        left_ids = set()
        for _ in range(1_000):
            await asyncio.sleep(2)
            open_ids = [task.id for task in app.tasks.list_tasks() if not task.state.is_final]
            asked = [stop for task_id in open_ids for stop in StoreView(app.tasks.store).stops(task_id)]
            if stop := next((stop for stop in asked if stop["task_id"] not in left_ids), None):
                stops.append(stop)
                answer = next(unused, "none")
                assert answer != "none", f"a stop too many: {stop}"
                if answer == LEAVE:
                    left_ids.add(stop["task_id"])
                else:
                    app.tasks.answer_stop(stop["task_id"], same_as=answer, question=stop["id"])
            elif handle.id not in open_ids and not any(app.tasks.get_task(task_id).assigned_to for task_id in open_ids):
                return await handle
        raise AssertionError("the task has not ended")

    app.run(main())
    if isinstance(answers, list):
        assert len(stops) == len(answers)
    return stops
