"""The topics of an app: typed events for every subscriber.

- `app_topic` publishes events, and makes the agents that subscribe.
- `publication` delivers one event as tasks and as a message, with one outcome.
- `subscriptions` stores the subscribers that get each event as a task, once in a deployment.
- `reruns` keeps the keys of the events of code that starts over.
- `backlog` turns unread messages into such tasks, after a deploy has changed a subscriber.

Hooks: records.
"""

from converge.plugins import Feature, RecordKind

feature = Feature(
    records=[RecordKind("topic-subscription:", "converge.coordination._topics.subscriptions:Subscription.from_record")]
)
