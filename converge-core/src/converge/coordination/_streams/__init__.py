"""What passes while a task runs: the items that it emits, and the events that it is sent.

- `pages` stores emitted items, and `reader` follows them. `converge.runtime._work.stream_writer` collects them.
- `poll` reads for all readers of an event loop, and `listener` tells it of the store's notices.
- `drafts` carries a chat's text before it is stored, and `draft_stream` is the reader that takes it.
- `merger` gives a reader the items of specialists too, and on request the extras of a page.
- `events` stores events, and `notes` what a server remembers beside them.
- `unreceived` finds the events that a task has left.
- `questions` are events with a reply, and `state` is what a workflow shows beside them.
- `page_events` names the events by which the page of a chat answers the calls of its tools, and
  `question_events` those of questions.
- `checks` reads these records for `store check`.

The task store deletes these records with their task.
"""

from converge.plugins import Feature, RecordKind

feature = Feature(
    records=[
        RecordKind("event:", "converge.coordination._streams.checks:check_event_record"),
        RecordKind("stream:", "converge.coordination._streams.checks:check_page"),
    ]
)
