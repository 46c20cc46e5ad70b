"""Puts nine questions to the pool, and prints who has answered each."""

from converge.core.agent import Agent, AgentState
from converge.core.decisions import Decision
from converge.core.message import Message
from converge.core.task import Task
from converge.inspection import StoreView


class Customers(Agent):
    async def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        manager = self.context.tasks
        questions = [Task(objective=f"Where is order {number}?", pool_id="desk") for number in range(1, 10)]
        for question in questions:
            await self.context.run(manager.submit, question)
        view = StoreView(manager.store)
        for question in questions:
            [task] = await self.context.wait_for_tasks([question.id])
            if task.error is not None:
                raise RuntimeError(f"{task.objective} {task.error}")
            await self.context.run(view.refresh)
            name = await self.context.run(view.name, task.assigned_to)
            print(f"{task.objective}  {name + ':':<11}{task.result}", flush=True)
        self.state = AgentState.OFFLINE
        return []
