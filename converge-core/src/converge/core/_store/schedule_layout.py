"""How the schedules that programs make are laid out in a store.

Their keys begin with `task`, so the change feed and the notices that workers follow anyway have them too.

`task-schedule:<id>` is the source of truth. Unless it is paused, it is in the lane `NEXT_RUNS`, ranked by its next time
in Unix milliseconds. Its links, `task-schedule-link:<id>:<token>:<n>`, are written before it and deleted after it. Each
`set` takes a new token, so two writers never share a link. A crash may leave a link behind.

| lane of a link                        | lets                                                          |
|---------------------------------------|---------------------------------------------------------------|
| `BY_NAME`, the function and the name  | a listing go through the sorted names of lanes, page by page  |
| `by_user`, the function and the name  | a listing, an erasure and retention find a user's schedules   |
| `spenders_of` a key                   | retention keep the totals and the budgets that its runs share |
"""

from typing import Final

SCHEDULE: Final = "task-schedule:"
SCHEDULE_LINK: Final = "task-schedule-link:"
MISSED: Final = "schedule-missed:"  # and a function, with schedules of either kind
NEXT_RUNS: Final = "schedules/next"
PAUSED: Final = "schedules/paused"
BY_NAME: Final = "schedules/name/"


def by_user(user_lane: str) -> str:
    """Return how the lanes of a user's schedules begin, given the lane of that user's tasks."""
    return f"schedules/user/{user_lane}/"


def spenders_of(key: str) -> str:
    """Return the lane of the schedules that spend from the budget `key`, or from the totals that `key` holds."""
    return f"schedules/spend/{key}"


def links_of(schedule_key: str) -> str:
    """Return the prefix of all links of a schedule."""
    return f"{SCHEDULE_LINK}{schedule_key.removeprefix(SCHEDULE)}:"


def schedule_of(link_key: str) -> str:
    """Return the key of the schedule that a link leads to."""
    return SCHEDULE + link_key.split(":")[1]
