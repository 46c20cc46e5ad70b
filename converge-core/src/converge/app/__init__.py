"""Turn ordinary functions into durable tasks and agents.

```python
from converge.app import App

app = App()


@app.task
def add(a: int, b: int) -> int:
    return a + b


if __name__ == "__main__":
    print(app.run(add.submit(1, 2)))
```
"""

from converge.app._agents import AgentFunction
from converge.app._app import App
from converge.app._client import NotOpen
from converge.app._functions import TaskFunction
from converge.app._handle import AnswerFailed, Batch, Handle, TaskFailed
from converge.app._member import Member
from converge.app._pools import AppPool, Sale
from converge.app._topics import AppTopic
from converge.app._worker import GiveUp, Retry, Worker
from converge.app._writes import NotStored

__all__ = [
    "AgentFunction",
    "AnswerFailed",
    "App",
    "AppPool",
    "AppTopic",
    "Batch",
    "GiveUp",
    "Handle",
    "Member",
    "NotOpen",
    "NotStored",
    "Retry",
    "Sale",
    "TaskFailed",
    "TaskFunction",
    "Worker",
]
