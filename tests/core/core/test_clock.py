import time

import pytest

from converge.core.clock import AwakeClock, Clock, SystemClock

pytestmark = pytest.mark.quick


def test_the_system_clock_tells_unix_seconds_and_a_monotonic_reading() -> None:
    clock: Clock = SystemClock()
    before, before_monotonic = time.time(), time.monotonic()
    assert before <= clock.time() <= time.time()
    assert before_monotonic <= clock.monotonic() <= time.monotonic()


class ManualClock:
    now = 1_000.0

    def time(self) -> float:
        return self.now

    def monotonic(self) -> float:
        return self.now


def test_the_time_that_a_process_sleeps_does_not_count() -> None:
    manual = ManualClock()
    clock = AwakeClock(manual)
    manual.now += 100
    assert clock.monotonic() == 1_100
    clock.tick()
    manual.now += 5
    assert clock.monotonic() == 1_105
    stamp = clock.stamp()
    manual.now += 3_600
    assert clock.monotonic() == clock.awake_at(manual.now) == 1_105
    assert clock.stamped_at(stamp) == 1_105
    assert clock.awake_at(1_050) == 1_050
    manual.now += 3_600  # nobody has ticked since, so this may be how the process works
    assert clock.monotonic() == 4_705


def test_a_stamp_says_something_on_the_same_host_only() -> None:
    manual = ManualClock()
    clock = AwakeClock(manual)
    stamp = clock.stamp()
    manual.now += 7
    assert clock.stamped_at(stamp) == 1_000
    assert AwakeClock(manual).stamped_at(stamp) is None
    system = AwakeClock(SystemClock())
    assert AwakeClock(SystemClock()).stamped_at(stamp := system.stamp()) in (None, stamp[1])
    for other in (None, [], [1, 2.0], ["x", 1.0], [system.stamp()[0], 1e15]):
        assert system.stamped_at(other) is None
