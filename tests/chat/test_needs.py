"""A request that a chat shows to its user is no need of the staff."""

import json
import logging
import re
import time
from types import SimpleNamespace

import pytest

from converge.coordination.approvals import Approvals
from converge.core.errors import StoreError
from converge.dashboard._pages import Pages
from converge.inspection import StoreView
from tests.chat import ag_ui_runs as ag_ui
from tests.chat.pages import decided, events_in, question, serving, shown, waiting_request
from tests.chat.shop import Shop
from tests.cli.conftest import _same_log, converge  # noqa: F401  # fixtures
from tests.dashboard.browser import wait_until
from tests.dashboard.reading import text_of
from tests.dashboard.scene import KEY
from tests.dashboard.scene import serving as dashboard

ASKING = ["Let me check.", "tool-cancel approval-requested"]


@pytest.fixture(autouse=True)
def _no_earlier_requests(shop):
    wait_until(lambda: not Approvals(shop.app.tasks.store).waiting())


def needs(shop, *, after_sec=0):
    clock = SimpleNamespace(time=lambda: time.time() + after_sec, monotonic=time.monotonic)
    view = StoreView(shop.app.tasks.store, clock=clock)
    return [need.text for need in view.needs() if need.kind == "approval"]


def leave_before_the_buttons(page, shop, start=""):
    """Have the task ask for `cancel` while no response is open."""
    with page.posting(question(f"{start}CALL refund:A CALL cancel:A")) as response:
        next(events_in(response))
    Approvals(shop.app.tasks.store).approve(waiting_request(shop.app, "refund"), by="Sam")
    return waiting_request(shop.app, "cancel")


@pytest.mark.guarantee("A chat that waits for")
@pytest.mark.parametrize("start", ["", "BILLING "], ids=["first agent", "behind a handoff"])
def test_a_request_that_the_user_sees_is_no_need(page, shop, start):
    asking = page.say(f"{start}CALL cancel:A")
    assert StoreView(shop.app.tasks.store).needs() == []
    assert needs(shop, after_sec=3600) == []
    assert shown(page.decide(asking))[-1] == "Done."


def test_an_interrupt_of_ag_ui_is_no_need(page, shop):
    assert ag_ui.run(page, "CALL cancel:A")[-1].outcome.interrupts
    assert needs(shop, after_sec=3600) == []


@pytest.mark.parametrize(
    "start", [pytest.param("", marks=pytest.mark.soak), "BILLING "], ids=["first agent", "behind a handoff"]
)
def test_a_request_that_no_chat_has_shown_is_a_need_only_after_the_chat_has_had_time(page, shop, start):
    request = Approvals(shop.app.tasks.store).get(leave_before_the_buttons(page, shop, start))
    for age_sec, count in ((0, 0), (9, 0), (11, 1)):
        assert len(needs(shop, after_sec=request.asked_at + age_sec - time.time())) == count


@pytest.mark.parametrize("come_back", [lambda page: page.resume(), ag_ui.post], ids=["AI SDK", "AG-UI"])
def test_the_need_ends_when_the_user_comes_back(page, shop, come_back):
    approval_id = leave_before_the_buttons(page, shop)
    page.history()  # it has no buttons
    assert needs(shop, after_sec=60) == ["desk needs approval for cancel."]
    assert approval_id in come_back(page).text
    assert needs(shop, after_sec=60) == []


def test_a_request_that_a_deploy_takes_from_the_user_becomes_a_need(page, shop, mount):
    page.say("CALL cancel:A")
    deployed = mount(may_approve=[])
    with deployed.stream("GET", f"/chat/{page.thread}/stream"):
        wait_until(lambda: needs(shop, after_sec=60) == ["desk needs approval for cancel."])


@pytest.mark.quick
def test_a_request_for_the_staff_is_a_need_at_once(page, shop):
    with page.posting(question("CALL refund:A")):
        waiting_request(shop.app, "refund")
        assert needs(shop) == ["desk needs approval for refund."]


def test_a_request_outside_the_chat_is_a_need_at_once(page, shop):
    shop.agent.options(user="ann", session="chat-1").submit("CALL cancel:A", customer="ann")
    waiting_request(shop.app, "cancel")
    assert needs(shop) == ["desk needs approval for cancel."]


def lines_about_approvals(caplog):
    """Wait for the log to tell of a request, and return the level and the text of each such line."""
    wait_until(lambda: "to approve" in caplog.text)
    return [(record.levelname, record.getMessage()) for record in caplog.records if "to approve" in record.getMessage()]


@pytest.mark.parametrize(
    "start", ["", pytest.param("BILLING ", marks=pytest.mark.soak)], ids=["first agent", "behind a handoff"]
)
def test_the_log_does_not_ask_the_staff_for_what_the_user_approves(page, caplog, start):
    caplog.set_level(logging.INFO, "converge.coordination.approvals")
    page.say(f"{start}CALL cancel:A")
    [(level, text)] = lines_about_approvals(caplog)
    assert level == "INFO"
    assert text.endswith("waits for its user to approve 'cancel' in a chat")


def test_the_log_asks_the_staff_for_a_tool_that_the_user_may_not_approve(page, shop, caplog):
    caplog.set_level(logging.INFO, "converge.coordination.approvals")
    with page.posting(question("CALL refund:A")):
        approval_id = waiting_request(shop.app, "refund")
        [(level, text)] = lines_about_approvals(caplog)
    assert level == "INFO"
    assert f"`converge approvals approve {approval_id[:8]}`" in text


def test_a_chat_that_waits_for_a_button_is_only_called_waiting(page, shop, converge):  # noqa: F811
    page.say("CALL cancel:A")
    store = shop.app.tasks.store
    wait_until(lambda: any(row["asleep"] for row in StoreView(store).functions()))

    top = converge("top", "--once", "--store", f"sqlite:{shop.folder}/shop.db").out
    assert "0 running, 1 waiting" in top
    assert re.search(r"function +waiting +\(ready\) +running .*\ndesk +1 +0 +0 ", top)
    html = Pages(store).render("now", {})
    assert "1 waiting" in text_of(html)
    assert re.search(r'data-label="waiting" *>1<', html)
    assert "asleep" not in top + html


def test_only_the_agents_that_the_program_has_added_are_counted(page, shop, converge):  # noqa: F811
    store = ("--store", f"sqlite:{shop.folder}/shop.db")
    page.say("Hello")

    def names():
        return sorted(agent.name for node in StoreView(shop.app.tasks.store).nodes() for agent in node.agents)

    wait_until(lambda: names() == ["app", "billing", "desk"])
    assert "2 agents" in text_of(Pages(shop.app.tasks.store).render("now", {}))
    assert converge("top", "--once", *store).out.startswith("2 agents;")
    assert "2 running" in converge("doctor", *store).out
    assert json.loads(converge("top", "--json", *store).out)["counts"]["agents"] == 3  # as many as it lists


def test_a_chat_completion_marks_nothing(page, shop):
    approvals = Approvals(shop.app.tasks.store)
    body = {"model": "desk", "stream": True, "messages": [{"role": "user", "content": "CALL cancel:A"}]}
    assert "cannot ask" in page.request("POST", "/v1/chat/completions", json=body).text
    assert not approvals.all()[-1].is_for_user


def test_the_model_does_not_learn_what_the_user_may_approve(page, shop):
    page.say("Hello")
    assert "may_approve" not in str(shop.model.asked[-1].messages)


def test_a_request_that_needs_two_people_is_a_need_before_and_after_the_user_approves(tmp_path):
    shop = Shop(tmp_path)
    (tmp_path / "converge.toml").write_text("[approvals]\nneeds = 2\n")
    with serving(shop) as mount:
        page = mount()
        asking = page.say("CALL cancel:A")
        assert shown(asking) == ASKING
        assert needs(shop) == ["desk needs approval for cancel."]
        with page.posting(decided(asking)):
            assert needs(shop) == ["desk needs approval for cancel."]


def test_the_user_gets_the_buttons_although_the_mark_cannot_be_written(page, shop, monkeypatch, caplog):
    store = shop.app.tasks.store
    write = type(store).compare_and_set

    def write_no_mark(self, key, value, version):
        if key.startswith("approval:") and "is_for_user" in value:
            raise StoreError("the disk is full")
        return write(self, key, value, version)

    monkeypatch.setattr(type(store), "compare_and_set", write_no_mark)
    asking = page.say("CALL cancel:A")
    assert shown(asking) == ASKING
    assert "could not mark approval" in caplog.text
    assert shown(page.decide(asking))[-1] == "Done."


def test_commands_and_the_dashboard_list_the_request_and_count_only_that_of_the_staff(page, shop, converge):  # noqa: F811
    store = ("--store", f"sqlite:{shop.folder}/shop.db")
    task_id = page.say("CALL cancel:A")["id"]
    assert "waits for its user's approval of" in converge("why", task_id, *store).out.lower()
    assert "waiting for ann in a chat" in converge("approvals", "list", *store).out
    assert "approvals list" not in converge("doctor", *store).out
    top = converge("top", "--once", *store).out
    assert "to approve" not in top
    assert "needs you" not in top

    with page.as_user("bob").posting(question("CALL refund:B")):
        waiting_request(shop.app, "refund")
    listed = json.loads(converge("approvals", "list", "--json", *store).out)
    assert [request.get("is_for_user") for request in listed] == [True, None]
    assert "1 waiting" in converge("doctor", *store).out
    assert "1 to approve" in converge("top", "--once", *store).out
    for_staff = StoreView(shop.app.tasks.store).approvals(for_staff=True)
    assert [request.id for request in for_staff] == [listed[1]["id"]]
    samples = StoreView(shop.app.tasks.store).samples()
    assert [sample.value for sample in samples if ("kind", "approval") in sample.labels] == [1]

    html = Pages(shop.app.tasks.store).render("approvals", {})
    assert '<span class="badge">1</span>' in html
    assert (html.count("needs approval"), html.count("It waits for the user")) == (2, 1)
    with dashboard(shop.app.tasks.store) as url:
        listed = page.client.get(f"{url}approvals", headers={"authorization": f"Bearer {KEY}"}).json()
    assert [request.get("is_for_user") for request in listed] == [True, None]
