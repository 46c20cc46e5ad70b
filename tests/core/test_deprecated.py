"""Programs and plugins that were written for earlier releases run, and are told what to use instead."""
# mypy: ignore-errors
# Type checkers do not see deprecated names, on purpose.

import asyncio
import importlib
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core._deprecated import moved_names, table
from converge.core._deprecated.names import NAMES
from converge.core.agent import Agent
from converge.core.decisions import ReportTask, SubmitTask
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.task import Task
from converge.extensions.llm import LLMAgent
from converge.extensions.storage.memory import MemoryStore
from converge.network.discovery import AgentDescriptor, DiscoveryService
from converge.network.errors import DescriptorRefused
from converge.network.replay_window import ReplayWindow
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.observability.metrics import MetricsCollector
from converge.plugins import PluginManager, hookimpl
from converge.runtime.executor import StandardExecutor
from converge.runtime.lifecycle import Lifecycle
from converge.runtime.loop import AgentRuntime
from converge.runtime.node import Node
from converge.testing.simulation import run_in_virtual_time


@contextmanager
def deprecated(successor):
    with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
        yield
    found = [each for each in caught if each.category is DeprecationWarning]
    assert {each.filename for each in found} == {__file__}
    assert any(successor in str(each.message) for each in found)


class Failing(Agent):
    def decide(self, messages, tasks):
        if messages:
            raise ValueError("cannot read it")


class BlockingStore(MemoryStore):
    blocking = True


class OldExecutor(StandardExecutor):
    converge_options = None

    def __init__(
        self,
        agent_id,
        network=None,
        task_manager=None,
        pool_manager=None,
        *,
        store_thread,
        metrics_collector=None,
        replay_log=None,
        capabilities=None,
        tool_registry=None,
    ):
        super().__init__(agent_id, network, task_manager, pool_manager, store_thread=store_thread)
        self.thread = store_thread


def transport_of(agent_id):
    return LocalTransport(agent_id, LocalTransportRegistry())


def test_every_name_in_the_table_is_its_successor():
    for module in NAMES:
        for old, (home, new) in moved_names(module).items():
            with deprecated(table.SUCCESSORS[new] if home.endswith(table.ADAPTERS) else f"{home}.{new}"):
                value = getattr(importlib.import_module(f"converge.{module}"), old)
            assert value is getattr(importlib.import_module(home), new)


def one_module_of_each_package():
    source = Path(__file__).parents[2] / "converge-core/src/converge"
    quick = {"core.feed", "network.transport.mailbox", "policy.rates"}
    found = {name.rpartition(".")[0]: name for name in NAMES}
    slow = {name for name in found.values() if not (source / f"{name.replace('.', '/')}.py").exists()} - quick
    return [*sorted(quick), *(pytest.param(name, marks=pytest.mark.soak) for name in sorted(slow))]


@pytest.mark.parametrize("module", one_module_of_each_package())
def test_an_old_module_can_be_the_first_import(module):
    done = subprocess.run(
        [sys.executable, "-c", f"import converge.{module}"], capture_output=True, text=True, check=True
    )
    assert done.stderr.startswith(f"<string>:1: DeprecationWarning: converge.{module} is deprecated")


def test_misspelt_names_are_still_errors():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("converge.core.fed")
    assert not hasattr(importlib.import_module("converge.network.discovery"), "SignedDescriptr")


def test_a_parked_message_reaches_the_old_queue_hook_members_and_metrics():
    agent, lifecycle, metrics, heard = Failing(Identity.generate()), Lifecycle(), MetricsCollector(), []

    class Listener:
        @hookimpl
        def converge_message_parked(self, failures):
            heard.append(failures)

    with deprecated("converge_message_dead_lettered"):
        lifecycle.add(Listener())
    with deprecated("DeadLetterQueue"):
        from converge.runtime.parking import Parking

        class OwnParking(Parking):
            async def park(self, message, error, failures, on_store):
                with deprecated("Parking.add"):
                    return await super().park(message, "redacted", failures, on_store)

    async def main():
        parking = OwnParking(agent.id, MemoryStore())
        with deprecated("dead_letters="):
            runtime = AgentRuntime(
                agent, transport_of(agent.id), metrics_collector=metrics, lifecycle=lifecycle, parking=parking
            )
        async with runtime:
            await runtime.transport.send(Message(recipient=agent.id))
            await asyncio.sleep(60)
            with deprecated("AgentRuntime.dead_letters"):
                (parked,) = runtime.parked
            assert parking.messages == (parked,)
            assert parked.error == "redacted"
            with deprecated("DeadLetter.since"):
                assert parked.parked_at == runtime.dead_letters[0].since
            with deprecated("drop_dead_letter"):
                assert await asyncio.create_task(runtime.drop_parked(parked.message.id)) == 1

    run_in_virtual_time(main())
    assert heard == [5]
    assert metrics.snapshot()["counters"]["converge_messages_parked_total"] == 1


@pytest.mark.parametrize(("old", "new"), table.METRICS.items())
def test_an_old_metric_has_the_value_of_its_successor_and_names_it(old, new):
    metrics = MetricsCollector()
    metrics.inc(f"converge_{new}", 3)
    lines = metrics.format_prometheus().splitlines()
    assert f"converge_{old} 3" in lines
    assert f"# HELP converge_{old} Deprecated; use converge_{new}." in lines


async def test_an_executor_plugin_or_factory_that_asks_for_the_store_thread_gets_one():
    agent = Failing(Identity.generate())
    async with Node() as node:
        with deprecated("node"):
            AgentRuntime(agent, transport_of(agent.id), executor_factory=OldExecutor, node=node)
        plugins = PluginManager()
        with plugins.override("executor", "old", OldExecutor), deprecated("node"):
            executor = plugins.build("executor", "old", agent_id="a", node=node)
        assert await executor.thread.run(threading.get_ident) != threading.get_ident()


async def test_an_executor_commits_in_the_store_thread_that_it_is_given():
    tasks, thread_names = TaskManager(BlockingStore()), []
    tasks.add_listener(lambda: thread_names.append(threading.current_thread().name))
    with deprecated("node="):
        from converge.runtime.threads import StoreThread

        thread = StoreThread()
        executor = StandardExecutor("a", task_manager=tasks, store_thread=thread)
    thread.open()
    (outcome,) = await executor.execute([SubmitTask(Task())])
    thread.close()
    assert outcome.status == "done"
    assert thread_names[0].startswith("converge-store")


async def test_take_over_claims_what_another_process_held():
    with deprecated("TaskBatcher"):
        from converge.coordination.task_desk import TaskDesk
    store = BlockingStore()
    before, after = TaskManager(store), TaskManager(store)
    desk = TaskDesk.of(before)
    assert desk is TaskDesk.of(before)
    first = await desk.claim("a", await desk.submit(Task()))
    with deprecated("release_orphans"):
        assert [claim.attempt for claim in after.take_over("a")] == [first.attempt + 1]
        assert after.take_over("a") == []


def test_an_override_of_an_old_method_is_called_once_under_either_name():
    released = []
    with deprecated("ReplayWindow.forget"):

        class Window(ReplayWindow):
            def release(self, message):
                released.append(message)
                super().release(message)

        class Alias(ReplayWindow):
            def release(self, message):
                self.forget(message)

        windows = Window(), Alias(), ReplayWindow()
        message = Message().sign(Identity.generate())  # a window refuses what was signed before it
        for window in windows:
            for forget in (window.forget, window.release):
                assert window.refusal(message) is None
                forget(message)
            assert window.refusal(message) is None
    assert released == [message, message]


async def test_a_local_transport_calls_back_for_each_message_and_at_its_stop():
    transport, seen = transport_of("a"), []
    with deprecated("Transport.receive"):
        assert transport.call_when_waiting(lambda: seen.append(transport.waiting))
    for _ in range(2):
        async with transport:
            await transport.send(Message(recipient="a"))
    assert seen == [1, 0, 1, 0]


def test_a_snapshot_keeps_the_message_as_it_was():
    with deprecated("Message.copier"):
        from converge.core.snapshot import Snapshot
    message = Message(payload={"items": [1]})
    snapshot, size = Snapshot(message), len(message.to_bytes())
    message.payload["items"].append(2)
    assert snapshot.message().payload == {"items": [1]}
    assert snapshot.fits(size)
    assert not snapshot.fits(size - 1)


def test_settles_returns_the_option_or_none():
    with deprecated("governance.decide"):
        from converge.policy.decide import settles
    model = SimpleNamespace(resolve_dispute=lambda context: context["winner"])
    assert settles(model, {"winner": "a"}) == "a"
    assert settles(model, {}) is None


@pytest.mark.parametrize("is_sent", [False, True])
def test_a_signed_descriptor_is_listed_until_it_expires(is_sent):
    with deprecated("identity="):
        from converge.network.discovery import SignedDescriptor
    now, store, identity = time.time(), MemoryStore(), Identity.generate()
    service = DiscoveryService(
        store, require_signed=True, clock=SimpleNamespace(time=lambda: now, monotonic=lambda: now)
    )
    descriptor = AgentDescriptor(identity.fingerprint)
    signed = SignedDescriptor.sign(descriptor, identity, 10, issued_at=now)
    service.register(SignedDescriptor.from_plain(signed.to_plain()) if is_sent else signed)
    assert service.get(descriptor.id) == descriptor
    assert service.renew(descriptor.id) is not is_sent

    older = SignedDescriptor.sign(descriptor, identity, 10, issued_at=now - 1).to_plain()
    for record in (older, {**signed.to_plain(), "signature": bytes(64)}):
        with pytest.raises(DescriptorRefused):
            service.register(SignedDescriptor.from_plain(record))

    with deprecated("DiscoveryService.query"):
        assert service.release_expired() == []
        now += 11
        assert service.release_expired() == [descriptor.id]
    assert not store.list("agent:")


async def test_a_configured_script_can_report_two_tasks_in_one_reply():
    calls = [{"name": "ReportTask", "arguments": {"task_id": name, "result": name}} for name in "ba"]
    with pytest.warns(DeprecationWarning, match="one reply for each task"):
        provider = PluginManager().build("llm_provider", {"use": "scripted", "replies": [{"tool_calls": calls}]})
    agent, tasks = LLMAgent(Identity.generate(), provider), TaskManager()
    for name in "ab":
        tasks.claim(agent.id, tasks.submit(Task(id=name)))
    assert await agent.decide([], tasks.list_held_tasks(agent.id)) == [ReportTask("a", "a"), ReportTask("b", "b")]
