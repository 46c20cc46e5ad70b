"""A schedule that most likely runs at other times than its author means gives a warning, and stays as it is."""

from datetime import timedelta

import pytest

from converge.app import App
from converge.extensions.storage.memory import MemoryStore

pytestmark = pytest.mark.quick


async def report() -> None: ...


@pytest.mark.parametrize(
    ("when", "text"),
    [
        ("*/90 * * * *", "minute field starts again in each hour"),
        ("*/45 * * * *", "minute field"),
        ("0-59/45 * * * *", "minute field"),
        ("1,5/90 * * * *", "minute field"),
        ("0 */36 * * *", "hour field starts again in each day"),
        ("0 9-17/12 * * *", "hour field"),
        ("0 0 */14 * *", "day field starts again in each month"),
        ("0 0 1 */18 *", "month field starts again in each year"),
        ("0 0 * * mon/2", "weekday field starts again in each week"),
        ("* * * * * */5", "six fields"),
        ("* */2 * * *", "every minute of those hours"),
        ("0 9 1-7 * mon", "either the day or the weekday"),
        (timedelta(days=30), "30 days is counted from 1970"),
        (7 * 86_400, "7 days is counted from 1970"),
    ],
)
def test_both_kinds_warn_at_the_line_of_the_program_and_a_listing_does_not(when, text):
    app = App(MemoryStore())
    function = app.task(report)
    with pytest.warns(UserWarning, match=text) as in_code:
        app.every(when)
    with pytest.warns(UserWarning, match=text) as stored:
        function.schedule("ann").set(when)
    assert [warning.filename for warning in (*in_code, *stored)] == [__file__] * 2
    assert function.schedules()[0].next_at is not None


@pytest.mark.parametrize(
    "when",
    [
        *("*/15 * * * *", "5/15 * * * *", "*/60 * * * *", "0,45 * * * *", "0 */24 * * *", "0 9-17/5 * * *"),
        *("* 9 * * *", "0 0 */2 * *", "0 0 1 */3 *", "0 0 1 jan-jun/2 *", "0 9 * * mon#1", "0 0 L * *", "@weekly"),
        *(90, 5_400, 86_400),
    ],
)
def test_a_schedule_that_means_what_it_says_gives_no_warning(when, recwarn):
    App(MemoryStore()).every(when)
    assert not recwarn.list
