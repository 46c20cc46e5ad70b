"""A graph that ends without a reply shows a customer neither its state nor an error."""

from types import SimpleNamespace

from langgraph.graph import MessagesState

from tests.agent_contract import conftest  # noqa: F401  # keeps the frameworks offline
from tests.agent_contract.desk import Desk
from tests.chat.pages import serving
from tests.integrations.langgraph.graphs import side_by_side


class Case(MessagesState):
    staff_notes: str


def test_a_chat_shows_nothing_of_a_turn_without_a_reply():
    with Desk() as desk:
        agent = desk.app.add("triage", side_by_side(Case, triage=lambda state: {"staff_notes": "fraud"}))
        with serving(SimpleNamespace(app=desk.app, agent=None)) as mount:
            page = mount(agent, user=lambda request: "ann", may_approve=[])
            seen = repr([page.say("Refund me."), page.history()])
    assert "Refund me." in seen
    assert [word for word in ("fraud", "error", "failed") if word in seen] == []
