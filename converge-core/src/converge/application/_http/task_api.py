"""The HTTP API for tasks.

A repeat with the same `Idempotency-Key` stores no second task or event. It returns the stored task, even if the workers
would now reject its inputs. A key that another user has used gets a 409.

A new task is rejected with a 400 only if all running workers of its function reject the inputs. A 400 also answers a
question for a task function, an empty `user`, `may=null`, a Unix time as `expires`, and a repeated parameter. Clients
of A2A and MCP, and guests, cannot give a grant as a client of this API can.

Each item of a stream has its position as `id`. A stream lasts for its `?wait=`, by default the longest allowed.
"""

import asyncio
import hmac
import io
import json
import logging
import threading
from contextlib import suppress
from typing import Any, Final
from urllib.parse import quote
from uuid import uuid4
lazy from collections.abc import Awaitable

from converge.coordination.errors import InvalidTransition, TaskConflict, UnknownTask
from converge.coordination.task_io import TaskStream, ask_task, send_event, workflow_state
from converge.coordination.task_manager import TaskManager
from converge.core._footprint import has_too_many_values
from converge.core._user_code import call_in_thread
from converge.core.errors import StoreError
from converge.core.plain import parse_json, to_json
from converge.core.text import read_text
from converge.inspection import StoreView, TaskSubmitter
from converge.observability._http.server import Response, Timeouts
lazy from converge.core.plain import Plain
lazy from converge.core.store import Store
lazy from converge.observability._http.server import HttpRequest

MAX_WAIT_SEC: Final = 300
MAX_REQUESTS: Final = 100
"""How many requests may be in progress. As many again may wait for a result, and as many may stream."""

_MAX_VALUES: Final = 50_000
_STORE_TIMEOUT_SEC: Final = 30.0
_KEEP_ALIVE_SEC: Final = 15.0
_STREAM = "a stream"
_EVENT = "an event"
_STATE: Final = "a state"
_QUESTION: Final = "a question"
_DEFAULT_WAITS: Final = {_STREAM: MAX_WAIT_SEC, _QUESTION: 30}
_REPLY_ERRORS: Final = {"invalid": 400, "refused": 422, "failed": 424}
_GRANTING: Final = ("user", "tenant", "may", "expires")
_SUBMITTING: Final = ("wait", "pool", "priority", "ask", "session", *_GRANTING)
_PARAMETERS: Final = {
    "GET": ("wait",),
    "POST": _SUBMITTING,
    _STREAM: ("wait", "after"),
    _EVENT: (),
    _STATE: (),
    _QUESTION: ("wait",),
}
_log = logging.getLogger(__name__)


class TaskApi:
    """The routes below `/tasks/` on `store`, for clients that have `token`. Use it from one event loop."""

    def __init__(self, store: Store, token: str) -> None:
        self._tasks = TaskManager(store)
        self._submitter = TaskSubmitter(self._tasks)
        self._view = StoreView(store)
        self._view_lock = threading.Lock()
        self._token = token.encode()
        self._active: set[int] = set()  # the ids of the requests that are neither waiting nor streaming
        self._waits = Timeouts(MAX_REQUESTS)
        self._streams = Timeouts(MAX_REQUESTS)

    async def handle(self, request: HttpRequest) -> Response | None:
        """Handle a request whose path starts with a task name or id."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer" or not hmac.compare_digest(token.encode(), self._token):
            return _error_response(401, "send the header Authorization: Bearer TOKEN", ("WWW-Authenticate", "Bearer"))
        if (operation := _operation_of(request)) is None:
            return _error_response(405, "use POST /tasks/NAME or GET /tasks/ID", ("Allow", "GET, POST"))
        if len(self._active) >= MAX_REQUESTS:
            return _error_response(503, f"{MAX_REQUESTS} requests are in progress; try again", ("Retry-After", "1"))
        self._active.add(id(request))
        try:
            return await self._answer(operation, request, await request.read_body())
        finally:
            self._active.discard(id(request))

    async def _answer(self, operation: str, request: HttpRequest, body: bytes) -> Response | None:
        if has_too_many_values(body, _MAX_VALUES):
            return _error_response(
                400, f"the body has more than {_MAX_VALUES} values; put them into a file, and pass its name"
            )
        try:
            return await self._carry_out(operation, request, body)
        except (StoreError, OSError) as error:
            _log.warning("cannot answer %s /tasks/%r: %r", request.method, "/".join(request.segments), error)
            return _error_response(503, "the store is not available; try again", ("Retry-After", "1"))
        except UnknownTask:
            advice = "use the whole id that POST /tasks/NAME returned, or try again if the id is from the outbox"
            return _error_response(404, f"task not found; {advice}")
        except (InvalidTransition, TaskConflict) as error:
            conflict = "this Idempotency-Key was used for a different task; choose a new one"
            return _error_response(409, str(error) if operation in (_EVENT, _QUESTION) else conflict)
        except (TypeError, ValueError) as error:
            return _error_response(400, str(error))

    async def _carry_out(self, operation: str, request: HttpRequest, body: bytes) -> Response | None:
        wait = _wait_of(operation, request)
        if operation == _STREAM:
            await _while_connected(request, self._stream_items(request, wait))
            return None
        async with asyncio.timeout(wait + _STORE_TIMEOUT_SEC):
            if operation == _EVENT:
                return await call_in_thread("converge-http", self._send, request, body)
            if operation == _STATE:
                state = await call_in_thread("converge-http", workflow_state, self._tasks, request.segments[0])
                return _json_response(200, {"value": to_json(state)})
            if operation == _QUESTION:
                return await self._ask(request, body, wait)
            task_id = "/".join(request.segments)
            if request.method == "POST":
                task_id = await call_in_thread("converge-http", self._submit, request, body)
            if wait:
                self._active.discard(id(request))
                with suppress(TimeoutError):
                    async with self._waits.start(request.peer, wait + _STORE_TIMEOUT_SEC):
                        await _while_connected(request, self._tasks.wait_async(task_id, wait))
            return await call_in_thread("converge-http", self._show_task, task_id)

    async def _stream_items(self, request: HttpRequest, seconds: float) -> None:
        """Send a task's items as server-sent events, until it ends or the time is up. Only the first read raises."""
        task_id = request.segments[0]
        now = asyncio.get_running_loop().time
        after = request.headers.get("last-event-id") or request.query.get("after")
        reader = TaskStream(self._tasks, task_id, after=after)
        sent_at = now()
        until = now() + seconds
        async with asyncio.timeout(_STORE_TIMEOUT_SEC):
            items = await reader.read_async()
        send = request.start_stream("text/event-stream")
        self._active.discard(id(request))
        try:
            async with self._streams.start(request.peer, seconds + _STORE_TIMEOUT_SEC):
                while items is not None:
                    if not items and now() >= until:
                        return
                    if items or now() >= sent_at + _KEEP_ALIVE_SEC:
                        events = (f"id: {position}\ndata: {json.dumps(to_json(item))}\n\n" for position, item in items)
                        await send("".join(events) or ":\n\n")
                        sent_at = now()
                    items = await reader.read_async(min(until, sent_at + _KEEP_ALIVE_SEC) - now())
                ended = await call_in_thread("converge-http", self._show_task, task_id)
                await send(f"event: end\ndata: {ended.body}\n")
        except (StoreError, OSError, ValueError) as error:  # the client resumes, and then gets the error as a status
            _log.debug("the stream of task %r was cut short: %r", task_id, error)

    async def _ask(self, request: HttpRequest, body: bytes, seconds: float) -> Response:
        task_id, _, name = request.segments
        key = request.headers.get("idempotency-key") or uuid4().hex
        arguments = _parse_body(body or b"[]")
        self._active.discard(id(request))
        try:
            async with self._waits.start(request.peer, seconds + _STORE_TIMEOUT_SEC):
                reply = await ask_task(self._tasks, task_id, name, arguments, key=key, timeout=seconds)
        except TimeoutError:
            text = "the workflow has not answered, but still may; repeat the request with `key` as its Idempotency-Key"
            return _json_response(504, {"error": text, "key": key})
        if reply["status"] == "answered":
            return _json_response(200, {"value": to_json(reply["value"])})
        return _error_response(_REPLY_ERRORS[reply["status"]], reply["value"])

    def _send(self, request: HttpRequest, body: bytes) -> Response:
        task_id, _, name = request.segments
        key = request.headers.get("idempotency-key") or None
        send_event(self._tasks, task_id, name, _parse_body(body or b"null"), key=key)
        return _json_response(202, {})

    def _submit(self, request: HttpRequest, body: bytes) -> str:
        inputs = _parse_body(body or b"{}", as_object=True)
        question = request.query.get("ask")
        session = request.query.get("session")
        if isinstance(inputs, str):
            if question is not None:
                raise ValueError("the question is given twice; send it as the body or as ask, not both")
            question = inputs
            inputs = {}
        if not isinstance(inputs, dict):
            raise ValueError(
                'the body must be a JSON object with the inputs by name, such as {"a": 2, "b": 3}, '
                "or a JSON string with a question for an agent"
            )
        if "" in (question, session):
            raise ValueError(f"the {'session' if session == '' else 'question'} is empty")
        priority = request.query.get("priority", "0")
        if not priority.removeprefix("-").isdecimal():
            raise ValueError(f"priority must be an integer, not {priority!r}")
        return self._submitter.submit(
            "/".join(request.segments),
            inputs,
            pool=request.query.get("pool"),
            priority=int(priority),
            key=request.headers.get("idempotency-key") or None,
            by="http",
            objective=question,
            session=session,
            check=True,
            **_grant_of(request),
        )

    def _show_task(self, task_id: str) -> Response:
        with self._view_lock:
            self._view.refresh()
            if (task := self._view.task(task_id)) is None:
                raise UnknownTask(task_id)
            described = self._view.describe(task)
        location = ("Location", f"/tasks/{quote(task_id, safe='')}")
        return _json_response(202 if task.is_open else 200, to_json(described), location)

    async def openapi(self) -> Response:
        """Return the description of this API, in OpenAPI 3.1."""
        return _json_response(200, _openapi())


def _operation_of(request: HttpRequest) -> str | None:
    match request.method, request.segments:
        case "GET", [_, "stream"]:
            return _STREAM
        case "POST", [_, "events", _]:
            return _EVENT
        case "GET", [_, "state"]:
            return _STATE
        case "POST", [_, "questions", _]:
            return _QUESTION
    return request.method if request.method in _PARAMETERS else None


async def _while_connected(request: HttpRequest, work: Awaitable[object]) -> None:
    """Await `work`, but only while the client is connected: it holds a permit."""
    ended = asyncio.ensure_future(work)
    closed = asyncio.ensure_future(request.wait_closed())
    try:
        await asyncio.wait((ended, closed), return_when=asyncio.FIRST_COMPLETED)
    finally:
        ended.cancel()
        closed.cancel()
        await asyncio.gather(ended, closed, return_exceptions=True)
    if not ended.cancelled():
        ended.result()


def _parse_body(body: bytes, *, as_object: bool = False) -> Plain:
    try:
        return parse_json(read_text(io.BytesIO(body), name="the body"), as_object=as_object, exact=True)
    except json.JSONDecodeError as error:
        raise ValueError(f"the body is not JSON: {error}") from None


def _grant_of(request: HttpRequest) -> dict[str, Any]:
    """Return the arguments of the grant that a request gives. The submitter checks their values."""
    # A client that puts a customer's text into the URL unescaped must not have its own values replaced.
    if repeated := request.repeated.intersection(_GRANTING):
        raise ValueError(f"{min(repeated)} is given twice; give it once")
    grant: dict[str, Any] = {name: request.query[name] for name in _GRANTING if name in request.query}
    if "may" in grant:
        try:
            grant["may"] = parse_json(grant["may"])
        except json.JSONDecodeError as error:
            raise ValueError(f'may is not JSON ({error}); write a list or an object, such as ["orders"]') from None
    if "expires" in grant:
        with suppress(ValueError):  # the submitter refuses a text, and says what it takes
            grant["expires"] = float(grant["expires"])
    return grant


def _wait_of(operation: str, request: HttpRequest) -> float:
    """Return the seconds to wait for the result. Raises `ValueError` for a parameter that is wrong or unknown."""
    known = _PARAMETERS[operation]
    default = _DEFAULT_WAITS.get(operation, 0)
    if unknown := request.query.keys() - known:
        raise ValueError(f"unknown parameter {min(unknown)!r}; {operation} takes {', '.join(known) or 'none'}")
    with suppress(ValueError):
        if 0 <= (wait := float(request.query.get("wait", default))) <= MAX_WAIT_SEC:
            return wait
    raise ValueError(f"wait must be a number of seconds from 0 to {MAX_WAIT_SEC}")


def _json_response(status: int, value: object, *headers: tuple[str, str]) -> Response:
    return Response(json.dumps(value) + "\n", status, "application/json", headers)


def _error_response(status: int, text: str, *headers: tuple[str, str]) -> Response:
    return _json_response(status, {"error": text}, *headers)


def _openapi() -> dict[str, Any]:
    def parameter(location: str, name: str, text: str, **schema: object) -> dict[str, object]:
        return {"in": location, "name": name, "description": text, "required": location == "path", "schema": schema}

    def response(text: str, schema: str = "Error") -> dict[str, object]:
        content = {"application/json": {"schema": {"$ref": f"#/components/schemas/{schema}"}}}
        return {"description": text, "content": content}

    text = {"type": "string"}
    optional_text = {"type": ["string", "null"]}
    task = {
        "id": text,
        "state": {**text, "enum": ["pending", "assigned", "completed", "failed", "cancelled"]},
        "why": {**text, "description": "The state and its reason, as a sentence for people."},
        "why_code": {**text, "description": "The same as a word for programs."},
        "result": {"description": "What the function returned, once the task is completed."},
        "objective": {"description": "The name of the function, or the question for an agent."},
        **dict.fromkeys(("error", "assigned_to", "submitted_by", "pool_id"), optional_text),
        **{name: {"type": "integer"} for name in ("attempt", "priority")},
        **{name: {"type": "object"} for name in ("inputs", "constraints")},
        **{name: {"type": "array", "items": text} for name in ("required_capabilities", "depends_on")},
        "history": {"type": "array", "items": {"type": "object"}},
    }
    wait = parameter("query", "wait", "Seconds to wait for the end.", type="number", minimum=0, maximum=MAX_WAIT_SEC)
    responses = {
        "200": response("The task has ended; `state` says how.", "Task"),
        "202": response("The task has not ended yet.", "Task"),
        "400": response("The request is wrong."),
        "401": response("The token is missing or wrong."),
        "503": response("The store is not available, or too many requests are in progress."),
    }
    submit = {
        "operationId": "submitTask",
        "summary": "Submit a task",
        "parameters": [
            parameter("path", "task", "The name of the function or capability.", type="string"),
            wait,
            parameter("query", "pool", "Only for agents in this pool.", type="string"),
            parameter("query", "priority", "Tasks with a higher one are taken first.", type="integer"),
            parameter("query", "ask", "The question for an agent.", type="string", minLength=1),
            parameter("query", "session", "Its tasks run one after the other.", type="string", minLength=1),
            parameter("query", "user", "For whom it works. The token's holder may name any.", type="string"),
            parameter("query", "tenant", "Who pays for its model calls.", type="string"),
            parameter("query", "may", "What its models may use, as JSON: a list of names, or limits.", type="string"),
            parameter("query", "expires", "Seconds after which no tool, step or subtask begins.", type="number"),
            parameter("header", "Idempotency-Key", "Requests with the same key submit one task.", type="string"),
        ],
        "requestBody": {
            "description": "The inputs, or in place of `ask` the question.",
            "content": {"application/json": {"schema": {"type": ["object", "string"]}}},
        },
        "responses": {
            **responses,
            "400": response("The request is wrong, or no running worker of the function takes these inputs."),
            "409": response("The key was used for a different task."),
            "413": {"description": "The body is larger than 1 MiB."},
        },
    }
    task_id = parameter("path", "task", "The id of the task.", type="string")
    errors = {status: each for status, each in responses.items() if status >= "400"}
    errors["404"] = response("There is no such task.")
    get = {
        "operationId": "getTask",
        "summary": "Get a task",
        "parameters": [task_id, wait],
        "responses": responses | errors,
    }
    events = "An event for each item, with its position as the id, then the event `end` with the task."
    stream = {
        "operationId": "streamTask",
        "summary": "Read what a task emits, as server-sent events",
        "parameters": [
            task_id,
            {**wait, "description": f"Seconds to wait for new items. Default: {MAX_WAIT_SEC}."},
            parameter("query", "after", "Only the items after this position.", type="integer", minimum=0),
            parameter("header", "Last-Event-ID", "Like `after`, and overrides it.", type="string"),
        ],
        "responses": {"200": {"description": events, "content": {"text/event-stream": {"schema": text}}}, **errors},
    }
    send = {
        "operationId": "sendEvent",
        "summary": "Send an event to a task",
        "parameters": [
            task_id,
            parameter("path", "event", "The name of the event.", type="string"),
            parameter("header", "Idempotency-Key", "Requests with the same key send one event.", type="string"),
        ],
        "requestBody": {"description": "The value.", "content": {"application/json": {"schema": {}}}},
        "responses": {
            "202": {"description": "The event is stored."},
            "409": response("The task has ended, or the key was used for a different value."),
            **errors,
        },
    }
    state = {
        "operationId": "getState",
        "summary": "Read the state that a workflow has set",
        "parameters": [task_id],
        "responses": {"200": response("The state, or null if it has set none.", "Value"), **errors},
    }
    ask = {
        "operationId": "askTask",
        "summary": "Ask a workflow, and wait for its reply",
        "parameters": [
            task_id,
            parameter("path", "question", "The name that the workflow answers.", type="string"),
            {**wait, "description": f"Seconds to wait for the reply. Default: {_DEFAULT_WAITS[_QUESTION]}."},
            parameter("header", "Idempotency-Key", "Requests with the same key ask once.", type="string"),
        ],
        "requestBody": {
            "description": "The arguments, by position or by name.",
            "content": {"application/json": {"schema": {"type": ["array", "object"]}}},
        },
        "responses": {
            "200": response("The reply.", "Value"),
            "409": response("The task has ended, or the key was used for other arguments."),
            "422": response("The workflow has refused."),
            "424": response("The workflow's function has failed."),
            "504": response("No reply has come yet. `key` is the Idempotency-Key with which to ask again."),
            **errors,
        },
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "Converge tasks", "version": "1"},
        "security": [{"token": []}],
        "paths": {
            "/tasks/{task}": {"post": submit, "get": get},  # OpenAPI forbids two paths of the same shape
            "/tasks/{task}/stream": {"get": stream},
            "/tasks/{task}/events/{event}": {"post": send},
            "/tasks/{task}/state": {"get": state},
            "/tasks/{task}/questions/{question}": {"post": ask},
        },
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": {
                "Task": {"type": "object", "properties": task, "required": [*task]},
                "Value": {"type": "object", "properties": {"value": {}}, "required": ["value"]},
                "Error": {"type": "object", "properties": {"error": text}, "required": ["error"]},
            },
        },
    }
