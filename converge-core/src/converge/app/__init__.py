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
from converge.app._handle import AnswerFailed, Handle, TaskFailed
from converge.app._worker import GiveUp, Retry, Worker

__all__ = [
    "AgentFunction",
    "AnswerFailed",
    "App",
    "GiveUp",
    "Handle",
    "NotOpen",
    "Retry",
    "TaskFailed",
    "TaskFunction",
    "Worker",
]
