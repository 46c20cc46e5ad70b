"""Stored schedules in the API and on the page Start."""

from urllib.parse import quote

import pytest

from converge.dashboard._access import Rights
from converge.dashboard._pages import Pages
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.app.schedules.test_stored import Office
from tests.dashboard.browser import CHROMIUM, chromium
from tests.dashboard.scene import KEY, serving
from tests.dashboard.test_api import client

ODD = "<b>a/b</b>"
ROUTE = f"POST /stored-schedules/report/{quote(ODD, safe='')}"


@pytest.fixture
def office(tmp_path):
    with SQLiteStore(tmp_path / "run.db", "process") as store:
        office = Office(store)
        for user in (ODD, *(f"user-{number:02}" for number in range(55))):
            office.report.options(user=user).schedule(user).set("0 8 * * *", "a", timezone="Europe/Berlin")
        yield office


def test_the_api_pages_and_changes_them(office):
    with client(office.store, allow_submit=True) as api:
        assert api(f"{ROUTE}/pause", {"reason": "bounces"}) == (200, {"message": "Paused."})
        first = api("GET /stored-schedules?limit=1")[1]
        assert first["schedules"][0]["paused"] == "paused by carol: bounces"
        rest = api(f"GET /stored-schedules?limit=55&after={quote(first['next'])}")[1]
        assert (len(rest["schedules"]), rest["next"]) == (55, None)
        assert api(f"{ROUTE}/backfill", {"times": "2025-03-01"}) == (200, {"message": "Submitted 1."})
        assert api(f"{ROUTE}/backfill", {"times": "soon"})[0] == 400
        office.app.tasks.revoke_grants(ODD)
        assert api(f"{ROUTE}/resume")[0] == 409
        assert [api(f"{ROUTE}/{action}")[0] for action in ("delete", "delete", "pause")] == [200, 404, 404]
        assert ("carol", "schedules pause", f"report {ODD}", "bounces") in api.audit()


def test_a_reader_gets_no_buttons_and_a_backfill_needs_the_right_to_submit(office):
    assert "data-post" not in Pages(office.store).render("start", {}, Rights.READ)
    with client(office.store) as api:
        assert api(f"{ROUTE}/backfill")[0] == 403


@pytest.mark.skipif(CHROMIUM is None, reason="chromium not found; on Debian: apt install chromium")
def test_a_person_pauses_a_schedule_and_turns_the_page(office):
    with chromium() as browser, serving(office.store) as url:
        browser.open(f"{url}#key={KEY}")
        browser.see("Start")
        browser.open(f"{url}#/start")
        browser.see(ODD, "[data-key=stored]")
        browser.click("[data-key=stored] button[name=pause]")
        browser.click("#confirm")
        browser.see("paused by carol")
        browser.click("[data-key=stored] .pager a")
        browser.see("user-54")
        assert browser.exceptions == []
