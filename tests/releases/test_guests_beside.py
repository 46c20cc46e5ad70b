"""Guests and gateways of the previous release work with the present ones, as real processes."""

import signal

import pytest

from tests.releases.deployment import PATIENCE_SEC, STOPPED_BY_A_SIGNAL
from tests.releases.guest_parties import free_port, stop, wait_until
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_the_previous_release, format_of, stored

pytestmark = [*SIDE_BY_SIDE, beside_the_previous_release, pytest.mark.parametrize("kind", ["sqlite"])]


@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])
@pytest.mark.parametrize("guest", ["old", "new"])
def test_a_guest_works_through_an_upgrade_and_a_rollback_of_its_gateway(sides, address, guest, first, second):
    port = free_port()
    gateway = sides[first].serve(port)
    invitation = sides[first].invite("farm")
    farm = sides[guest].join("farm", invitation)
    # Large enough for pieces, which need --max-bytes.
    assert "A" * 400_000 in sides[first].submit("a", "--wait", size=400_000)
    end = sides[guest].hold("across")
    stop(gateway)
    sides[second].serve(port)
    end()
    assert "ACROSS" in sides[second].submit("across", "--wait")
    assert "B" * 400_000 in sides[second].submit("b", "--wait", size=400_000)
    stop(farm)

    host_id = invitation.partition("#")[2].partition(".")[0]
    own_receipts = [*sides[guest].folder.glob(".converge/guests/receipts/across.*.json")]
    assert len(own_receipts) == 1
    exported = sides[first].folder / "across.json"
    exported.write_text(sides[first].output_of("guests", "receipt", "across", *sides[first].key), "utf-8")
    for side in sides.values():
        assert "ACROSS" in side.output_of("guests", "verify", exported, *own_receipts, "--host", host_id)
        side.output_of("store", "check")
    assert format_of(address) == 3


def test_a_guest_of_the_previous_release_rests_and_that_release_can_use_the_store(sides, address):
    old = sides["old"]
    new = sides["new"]
    new.serve(free_port())
    new.join("farm", new.invite("farm"))
    end = new.hold("first")
    broken = old.join("broken", new.invite("broken"))
    old.submit("second", "--retries", "1")
    wait_until(lambda: stored(address, "guests.rest:"))
    end()
    assert "SECOND" in old.submit("second", "--retries", "1", "--wait")
    stop(broken)

    old.serve(free_port())
    for scene in ("third", "fourth", "fifth"):
        assert scene.upper() in old.submit(scene, "--wait")
    for side in (old, new):
        side.output_of("guests", "list")
        side.output_of("guests", "receipt", "second", *side.key)
        side.output_of("store", "check")
    old.output_of("forget", "second", "--yes")
    assert "no licence" not in repr(stored(address, ""))
    assert [key for key in stored(address, "") if "guest-failures" in key] == []


@pytest.mark.parametrize("gateway", ["old", "new"])
def test_with_grace_a_guest_finishes_its_work_on_sigterm(sides, address, gateway):
    new = sides["new"]
    sides[gateway].serve(free_port())
    invitation = sides[gateway].invite("farm")
    farm = new.join("farm", invitation, "--grace", "10min", concurrency=4)
    end = new.hold("open")
    farm.send_signal(signal.SIGTERM)
    if gateway == "new":
        wait_until(lambda: stored(address, "guests.presence:")["guests.presence:farm"]["capacity"] == {"render": 0})
        new.submit("late")
    end()
    assert farm.wait(PATIENCE_SEC) == STOPPED_BY_A_SIGNAL
    assert "OPEN" in new.submit("open", "--wait")
    assert not (new.folder / "late.begun").exists()

    for scene, flags in {"short": ["--grace", "1s"], "none": []}.items():
        farm = new.join("farm", invitation, *flags)
        end = new.hold(scene)
        stop(farm)
        end()
    new.join("farm", invitation)
    for scene in ("short", "none"):
        assert scene.upper() in new.submit(scene, "--wait")
