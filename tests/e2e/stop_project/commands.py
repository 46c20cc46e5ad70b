"""What a test does with an app: `submit` a task of each kind, `run` workers, or print the `outcomes` as JSON."""

import asyncio
import json
import sys
from contextlib import suppress
from pathlib import Path

from converge.app import TaskFailed

IDS = Path("ids.json")


def main(app, kinds):
    async def submit():
        async with app:
            return {kind: function.submit("may").id for kind, function in kinds.items()}

    async def outcome(kind, task_id):
        try:
            return await kinds[kind].handle(task_id)
        except TaskFailed:
            return "failed"

    async def outcomes(ids):
        return {kind: await outcome(kind, task_id) for kind, task_id in ids.items()}

    if sys.argv[1] == "submit":
        IDS.write_text(json.dumps(asyncio.run(submit())))
    elif sys.argv[1] == "run":
        app.run()
    else:
        with suppress(KeyboardInterrupt):
            print(json.dumps(app.run(outcomes(json.loads(IDS.read_text())))))  # noqa: T201  # for the test
