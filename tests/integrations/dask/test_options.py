"""A setting of the executor "dask" is applied or refused. None of this needs a cluster."""

import math
import os

import pytest

from converge.app import App, tool
from converge.core.decisions import InvokeTool
from converge.dask import DaskExecutor
from converge.plugins import PluginOptionsError, default_manager
from converge.runtime.executor import ToolLimits
from tests.integrations.dask import tools
from tests.integrations.dask.clerk import add_clerk, request_for
from tests.integrations.dask.cluster import free_port, registry_of

ADDRESS = f"tcp://127.0.0.1:{free_port()}"
GPU = {"GPU": 1}


def not_importable():
    @tool
    def nested() -> None: ...

    return nested


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"address": ""}, 'address: .*write "tcp://HOST:PORT"'),
        ({"address": "127.0.0.1"}, 'address: .*write "tcp://HOST:PORT"'),
        ({"address": "http://127.0.0.1:8787"}, 'address: .*write "tcp://HOST:PORT"'),
        ({"address": "tcp://127.0.0.1:99999"}, 'address: .*write "tcp://HOST:PORT"'),
        ({"address": 8786}, "address: expected str"),
        ({"resources": ["pay"]}, "resources: expected"),
        ({"resources": GPU}, r"resources\.GPU: expected"),
        ({"resources": {"pay": {"GPU": "1"}}}, r"resources\.pay\.GPU: expected float"),
        ({"resources": {"pay": {"GPU": 0}}}, "resources: .*'pay' needs 0.* above 0"),
        ({"resources": {"pay": {"GPU": math.nan}}}, "resources: .*'pay' needs nan"),
        ({"tool_limits": {"memory_mb": 512}}, "tool_limits: .*remove it, and use `dask worker --memory-limit`"),
        ({"tool_timeout_sec": math.inf}, "not on the cluster; set tool_timeout_sec"),
        ({"tool_timeout_sec": 0}, "tool_timeout_sec: .*above 0"),
        ({"tool_isolation": "thread"}, "tool_isolation: expected one of 'auto', 'process'"),
        ({"tool_allowlist": "pay"}, "tool_allowlist: expected"),
        ({"max_result_bytes": 0}, "max_result_bytes"),
    ],
)
def test_an_option_that_cannot_apply_is_refused(options, text):
    with pytest.raises(PluginOptionsError, match=rf"^\[run\] executor.*{text}"):
        default_manager().check_options(
            "executor", {"use": "dask", "address": ADDRESS} | options, where="[run] executor"
        )


def test_the_address_is_required():
    with pytest.raises(PluginOptionsError, match="address: is missing"):
        default_manager().check_options("executor", "dask")


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"address": None}, "not the address of a Dask scheduler"),
        ({"resources": GPU}, "a table for each tool"),
        ({"resources": "GPU"}, "a table for each tool"),
        ({"resources": {"pay": {"GPU": True}}}, "a number above 0"),
        ({"tool_limits": ToolLimits()}, "--memory-limit"),
        ({"tool_timeout_sec": None}, "not on the cluster"),
        ({"tool_isolation": "inline"}, "no tool would run on the cluster"),
    ],
)
def test_the_constructor_refuses_the_same(options, text):
    with pytest.raises((TypeError, ValueError), match=text):
        DaskExecutor("agent", **{"address": ADDRESS} | options)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("recrod", "Did you mean 'record'"),
        ("async_process_id", 'it is async; give it isolation="process"'),
        ("thread_process_id", 'it has isolation="thread"'),
        ("nested", "make it a global of a module"),
        ("recall", "no executor moves this kind of tool"),
    ],
)
def test_resources_that_cannot_apply_to_a_tool_stop_the_start(name, text):
    app = App("memory", executor={"use": "dask", "address": ADDRESS, "resources": {name: GPU}})
    clerk = add_clerk(app, tools.record, tools.async_process_id, tools.thread_process_id, not_importable(), "recall")
    with pytest.raises(PluginOptionsError, match=rf"resources\.{name}: .*{text}"):
        app.run(clerk.ask(request_for()))


def test_agents_with_different_tools_share_the_resources_and_start_without_a_scheduler():
    resources = {"process_id": GPU, "pay": GPU, "async_process_id": {}}  # the last says that it is no typo
    app = App("memory", executor={"use": "dask", "address": ADDRESS, "resources": resources})
    add_clerk(app, tools.process_id, name="other")
    clerk = add_clerk(app, tools.pay, tools.async_process_id)
    assert "Results" in app.run(clerk.ask(request_for(("async_process_id", {}))))


def test_the_sandbox_runs_a_tool_with_resources_without_a_scheduler(converge_sandbox):
    app = App("memory", executor={"use": "dask", "address": ADDRESS, "resources": {"process_id": GPU}})
    clerk = add_clerk(app, tools.process_id)
    assert str(os.getpid()) in app.run(clerk.ask(request_for(("process_id", {}))))


async def test_a_plain_tool_that_cannot_reach_the_cluster_is_logged_once(caplog):
    given = tools.async_process_id, tools.thread_process_id, not_importable()
    executor = DaskExecutor("agent", address=ADDRESS, tool_registry=registry_of(*given))
    await executor.execute([InvokeTool(tool.name) for tool in given * 2])
    (message,) = caplog.messages
    assert message.startswith("the executor cannot run a tool elsewhere: the tool 'nested'")
