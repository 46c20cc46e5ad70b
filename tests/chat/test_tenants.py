"""The namesake of a user, from another tenant, gets through no route."""

import re

import pytest
from starlette.testclient import TestClient

from converge.app import App
from converge.chat import ChatUser, chat_api
from converge.extensions.llm import LLMAgent, ScriptedProvider


def with_tenant(request):
    tenant, _, name = request.headers["x-user"].partition(" ")
    return ChatUser(name, tenant=tenant)


@pytest.mark.quick
def test_each_route_refuses_a_namesake(mount, shop):
    page = mount(user=with_tenant, may_delete=True).as_user("acme admin")
    page.say("Hello.")
    before = page.history()
    routes = chat_api(shop.app, shop.agent, user=with_tenant, may_delete=True).routes
    assert len(routes) > 5
    for route in routes:
        for method in route.methods - {"HEAD"}:
            response = page.as_user("bolt admin").request(method, re.sub(r"{.*?}", page.thread, route.path), json={})
            assert response.status_code == 403, route
            assert ("global_user_ids" in response.text, "acme" in response.text) == (True, False)
    assert page.history() == before


def test_the_tenant_in_the_options_of_the_agent_counts_too(mount, shop):
    acme, bolt = (mount(shop.agent.options(tenant=tenant)).as_user("root") for tenant in ("acme", "bolt"))
    acme.say("Hello.")
    assert bolt.request("GET", f"/chat/{acme.thread}").status_code == 403


@pytest.mark.parametrize(("setting", "status"), [("false", 403), ("true", 200)])
def test_a_web_process_without_workers_reads_the_setting(setting, status, tmp_path):
    (tmp_path / "converge.toml").write_text(f"[run]\nglobal_user_ids = {setting}\n")
    app = App("memory")
    app._file = tmp_path / "web.py"
    desk = app.add("desk", LLMAgent, ScriptedProvider([]))
    with TestClient(chat_api(app, desk, user=with_tenant)) as client:
        responses = [client.get("/chat/1", headers={"x-user": user}) for user in ("acme admin", "bolt admin")]
    assert [response.status_code for response in responses] == [200, status]
