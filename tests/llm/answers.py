"""What models answer to a pool's questions, and what that means."""

from converge.core.task import Task

YES_NO = ["yes", "no"]
VOTES = [
    *((YES_NO, each, "no") for each in ("no", "No.", ' "no"\n', "**NO**", {"vote": "no", "why": "yes"})),
    (YES_NO, '```json\n{"answer": "no"}\n```', "no"),
    (["A", "a"], "a", "a"),
    ([1, 2], "2.", 2),
    ([1, 2], 2.0, 2),
    (["1", "2"], 2, "2"),
    ([True, False], "false", False),
]
NO_VOTES = [
    *((YES_NO, each) for each in ("yes and no", "not yes", "yes?", "", None, "null", {"error": "no"}, ["no"], True)),
    (["Go", "GO"], "go"),
    ([0, 1], True),
    (["none", "all"], None),
]
BIDS = [(40, 40), ("40", 40.0), ("40.5.", 40.5), ({"bid": "0"}, 0.0), (None, None), ("null", None), ("Pass.", None)]
NO_BIDS = ["1,000", "40 or 50", "$40", "", -1, "-1", "nan", "9" * 400, True, [40], {"cost": 40}]


def question(options):
    """Return the task of a vote, or without `options` of a bid."""
    if options is None:
        return Task(evaluator="bid", inputs={"item": "a piano"}, outputs={"type": ["number", "null"]})
    return Task(evaluator="vote", inputs={"question": "Ship?", "options": options}, outputs={"enum": options})
