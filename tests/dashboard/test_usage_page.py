"""The page Usage."""

import time

import pytest

from converge.dashboard._pages import Pages
from converge.extensions.storage.sqlite import SQLiteStore
from tests.cli.test_usage_command import charge, fill_ledger
from tests.dashboard.browser import CHROMIUM, chromium
from tests.dashboard.reading import text_of
from tests.dashboard.scene import KEY, serving

HOSTILE = """<img src=x onerror="window.owned=1"> & 'co'"""


@pytest.fixture
def store(tmp_path):
    with SQLiteStore(tmp_path / "run.db", "process") as store:
        fill_ledger(store)
        yield store


@pytest.mark.quick
def test_a_month_has_a_bar_for_each_day_and_a_row_for_each_tenant(store):
    html = Pages(store).render("usage", {"month": "2024-01"})
    text = text_of(html.replace("<td", " <td"))
    assert "Total cost: 1.7500 (5 calls) That leaves out 2 calls without a price" in text
    assert "acme 3 3,000 600 1.7500 1 " in text
    assert "bolt 1 1,000 200 no price 1" in text
    assert "No tenant 1 1,000 200 &lt; 0.0001" in text
    assert 'title="2024-01-01: 1.5000 (1 call)"' in html
    assert (html.count("<li title"), html.count("<rect"), html.count('class="unpriced"')) == (31, 3, 2)


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ({"month": "2024-01", "by": "model"}, "large"),
        ({"month": "2024-01", "by": "agent"}, "scout"),
        ({"month": "2024-01", "by": "user"}, "No user, or an erased one"),
        ({"month": "2024-01", "tenant": "bolt"}, "Total cost: no price (1 call)"),
        ({"month": "2024-01", "tenant": "bolt"}, "Calls per day"),
        ({"month": "2024-02"}, "Total cost: 4.0000"),
        ({}, "No model calls were recorded"),
        ({"month": "9999-12"}, "such as 2030-01"),
        ({"tenant": "\udcff"}, "cannot be encoded as UTF-8"),
        ({"tenant": "x" * 2_000}, "the tenant has 2000 bytes"),
        ({"by": "team"}, "group by one of"),
    ],
)
def test_the_address_chooses_what_is_shown(store, query, expected):
    assert expected in text_of(Pages(store).render("usage", query))


def test_only_this_page_reads_a_month_and_not_at_each_change(store, monkeypatch):
    listed = []
    list_keys = SQLiteStore.list
    monkeypatch.setattr(SQLiteStore, "list", lambda self, prefix="": listed.append(prefix) or list_keys(self, prefix))
    now = [time.monotonic()]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    pages = Pages(store)
    for page in ("now", "agents", "audit"):
        pages.render(page, {})
    assert [prefix for prefix in listed if prefix.startswith("usage:user:")] == []

    before = pages.render("usage", {"month": "2024-02"})
    charge(store, "2024-02-02", "ann", "acme", 1)
    now[0] += 6
    assert pages.render("usage", {"month": "2024-02"}) == before
    assert listed.count("usage:user:2024-02:") == 1
    now[0] += 6
    assert "Total cost: 5.0000" in text_of(pages.render("usage", {"month": "2024-02"}))


@pytest.mark.soak
@pytest.mark.skipif(not CHROMIUM, reason="needs chromium")
def test_on_a_phone_a_tenant_leads_to_its_users(store):
    charge(store, None, "dee" * 40, HOSTILE, 2)
    with serving(store, read_only=True) as url, chromium() as browser:
        browser.emulate(360, 740, "light")
        browser.open(f"{url}#key={KEY}")
        browser.see("Usage", "nav")
        browser.press("0")
        browser.see(HOSTILE, "tbody")
        browser.click("tbody a")
        browser.see("deedee", "tbody")
        assert browser.evaluate("document.documentElement.scrollWidth") == 360
        browser.click("[rel=prev]")
        browser.see("No model calls")
        assert (browser.count("main img"), browser.exceptions) == (0, [])
