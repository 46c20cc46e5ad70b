"""A client of AG-UI, whose events the protocol's own library validates."""

from ag_ui.core import Event
from pydantic import TypeAdapter

from tests.chat.pages import events_in

EVENTS = TypeAdapter(list[Event])


def body(page, content=None, **fields):
    messages = [] if content is None else [{"id": str(hash(str(content))), "role": "user", "content": content}]
    return {"threadId": page.thread, "runId": "run", "messages": messages, **fields}


def post(page, content=None, **fields):
    return page.request("POST", "/ag-ui", json=body(page, content, **fields))


def run(page, content=None, **fields):
    return EVENTS.validate_python([*events_in(post(page, content, **fields))])


def text_of(events):
    return "".join(event.delta for event in events if event.type == "TEXT_MESSAGE_CONTENT")


def resume(events, status="resolved", **payload):
    interrupts = events[-1].outcome.interrupts
    return [{"interruptId": interrupt.id, "status": status, "payload": payload} for interrupt in interrupts]
