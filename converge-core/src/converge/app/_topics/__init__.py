"""The topics of an app: typed events for every subscriber.

- `app_topic` publishes events, and makes the agents that subscribe.
- `publication` delivers one event as tasks and as a message, with one outcome.
- `reruns` keeps the keys of the events of code that starts over.
"""
