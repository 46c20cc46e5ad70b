"""A remote agent made of the SDK's own parts, which does not deduplicate, behind a front that fails on request."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager

import uvicorn
from a2a import types
from a2a.server.agent_execution import AgentExecutor
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes, create_rest_routes
from a2a.server.tasks import InMemoryTaskStore, TaskUpdater
from starlette.applications import Starlette
from starlette.requests import Request

from converge.a2a._parts import from_parts, to_parts


class RemoteAgent(AgentExecutor):
    """Does what the first part of a message says. `faults` are ASGI apps, each for the next call of a method."""

    def __init__(self):
        self.started, self.answers, self.cancelled, self.requests = [], [], [], []
        self.faults = {}
        self.orders = []  # in place of the first parts of the next messages; the reply repeats one that is unknown
        self.go = asyncio.Event()

    async def execute(self, context, event_queue):
        message, task = context.message, TaskUpdater(event_queue, context.task_id, context.context_id)
        parts = to_parts(self.orders.pop(0)) if self.orders else message.parts
        order = from_parts(parts[:1])

        def say(value):
            return task.new_agent_message(to_parts(value))

        if context.current_task is not None:
            self.answers.append(order)
            if order == "again":
                return await task.requires_input(say("Which size?"))
            return await task.complete(say(f"size {order}"))
        self.started.append(message)
        if order == "direct":
            reply = types.Message(message_id="m", role="ROLE_AGENT", parts=to_parts("at once"))
            return await event_queue.enqueue_event(reply)
        first = {"id": context.task_id, "context_id": context.context_id, "history": [message]}
        await event_queue.enqueue_event(types.Task(**first, status={"state": "TASK_STATE_SUBMITTED"}))
        if order == "ask":
            return await task.requires_input(say("Which size?"))
        if order in ("failed", "reject", "cancel", "requires_auth"):
            return await getattr(task, order)(say("no luck"))
        if order == "flaky" and len(self.started) == 1:
            return await task.failed()
        if order == "slow":
            await task.start_work(say("reading"))
            await task.start_work(say("writing"))
            await self.go.wait()
        for part in parts[1:] or parts:
            await task.add_artifact([part])
        if order == "several":
            await task.add_artifact(to_parts(b"\x00\xff"))
        return await task.complete()

    async def cancel(self, context, event_queue):
        self.cancelled.append(context.task_id)
        await TaskUpdater(event_queue, context.task_id, context.context_id).cancel()

    async def front(self, scope, receive, send):
        request = Request(scope, receive)
        body = await request.body()
        method = json.loads(body).get("method") if body else scope["path"]
        self.requests.append((method, request.headers.get("authorization")))

        async def again():
            return {"type": "http.request", "body": body}

        await (self.faults[method].pop(0) if self.faults.get(method) else self.app)(scope, again, send)

    def unheard(self, then):
        """Return a fault that handles the request, and replies with `then`."""

        async def fault(scope, receive, send):
            await self.app(scope, receive, lambda _: asyncio.sleep(0))
            await then(scope, receive, send)

        return fault

    def count(self, method):
        return sum(each == method for each, _ in self.requests)


def bound_socket():
    """Return a socket that refuses connections until it is served."""
    listener = socket.socket()
    listener.bind(("127.0.0.1", 0))
    return listener


def url_of(listener):
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


@asynccontextmanager
async def serving(listener=None, *, binding="JSONRPC", names=None, takes="application/json"):
    agent, listener = RemoteAgent(), listener or bound_socket()
    agent.url = url_of(listener)
    path = "/rpc" if binding == "JSONRPC" else ""
    card = types.AgentCard(
        name="remote",
        description="For tests.",
        version="1",
        capabilities={},
        default_input_modes=["text/plain", takes],
        default_output_modes=["text/plain"],
        skills=[{"id": "all", "name": "all", "description": "All.", "tags": ["all"]}],
        supported_interfaces=[
            {"url": (names or agent.url) + path, "protocol_binding": binding, "protocol_version": "1.0"}
        ],
    )
    handler = DefaultRequestHandler(agent, InMemoryTaskStore(), card)
    routes = create_jsonrpc_routes(handler, path) if path else create_rest_routes(handler)
    agent.app = Starlette(routes=[*create_agent_card_routes(card), *routes])
    config = uvicorn.Config(agent.front, interface="asgi3", lifespan="off", ws="none", log_config=None)
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    await server.startup([listener])
    try:
        yield agent
    finally:
        agent.go.set()
        # asyncio needs three turns of the loop to set up a connection, and leaks one whose server closes meanwhile.
        asyncio.get_running_loop().remove_reader(listener)
        for _ in range(3):
            await asyncio.sleep(0)
        server.servers[0].close()
        for connection in [*server.server_state.connections]:
            connection.transport.abort()
        await handler.aclose()
        await asyncio.gather(*server.server_state.tasks)


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110  # the state is another's
            await asyncio.sleep(0.005)
