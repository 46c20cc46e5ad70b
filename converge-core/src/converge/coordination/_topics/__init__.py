"""The stored subscriptions to the topics of an app, which are in `converge.app._topics`.

- `subscriptions` stores the subscribers that get each event as a task, once in a deployment.
- `backlog` turns unread messages into such tasks, after a deploy has changed a subscriber.
"""

from converge.plugins import Feature, RecordKind

feature = Feature(
    records=[RecordKind("topic-subscription:", "converge.coordination._topics.subscriptions:Subscription.from_record")]
)
