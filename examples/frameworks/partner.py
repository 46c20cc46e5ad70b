"""Another company's agent: a server made of the A2A SDK's parts, which knows nothing of Converge."""

import asyncio

from a2a.server.agent_execution import AgentExecutor, RequestContext
from a2a.server.events import EventQueue
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes
from a2a.server.tasks import InMemoryTaskStore, TaskUpdater
from a2a.types import AgentCapabilities, AgentCard, AgentInterface, AgentSkill, Part, Task, TaskState, TaskStatus
from orders import THINKING_SEC, order_number, order_status
from starlette.applications import Starlette


class Partner(AgentExecutor):
    async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
        working = TaskStatus(state=TaskState.TASK_STATE_WORKING)
        await event_queue.enqueue_event(Task(id=context.task_id, context_id=context.context_id, status=working))
        await asyncio.sleep(2 * THINKING_SEC)
        task = TaskUpdater(event_queue, context.task_id, context.context_id)
        await task.add_artifact([Part(text=f"Your order is {order_status(order_number(context.get_user_input()))}.")])
        await task.complete()

    async def cancel(self, context: RequestContext, event_queue: EventQueue) -> None:
        await TaskUpdater(event_queue, context.task_id, context.context_id).cancel()


def web_app(url: str) -> Starlette:
    card = AgentCard(
        name="partner",
        description="Says where an order is.",
        version="1",
        capabilities=AgentCapabilities(),
        default_input_modes=["text/plain"],
        default_output_modes=["text/plain"],
        skills=[AgentSkill(id="orders", name="Orders", description="Says where an order is.", tags=["orders"])],
        supported_interfaces=[AgentInterface(url=url, protocol_binding="JSONRPC", protocol_version="1.0")],
    )
    handler = DefaultRequestHandler(Partner(), InMemoryTaskStore(), card)
    return Starlette(routes=[*create_agent_card_routes(card), *create_jsonrpc_routes(handler, "/")])
