"""Which tests `make test` runs, and which are left to `make test-slow`. Each test without `soak` is in one of the two.

A new test needs no entry here. It is quick, unless its file matches `SLOW` or it has the marker `slow`.
"""

from fnmatch import fnmatchcase

SLOW = (
    # Anywhere: contract suites, random histories, and tests that start many processes.
    "*contract.py",
    "*_fuzz.py",
    "*_processes.py",
    "*_property.py",
    "*_races.py",
    # Folders whose tests start servers, programs or a framework. `QUICK` keeps a part of most.
    "agent_contract/*",
    "chat/*",
    "core/features/backtest/*",
    "core/features/durable/*",
    "core/testing/*",
    "dashboard/*",
    "e2e/*",
    "examples/*",
    "guests/*",
    "llm/providers/*",
    "llm/relay/*",
    "mcp/*",
    "otel/*",
    "releases/*",
    "storage_postgres/*",
    "stores/*",
    "web/*",
    "websocket/*",
    "with_*",
    # The costly files of the other folders.
    "cli/test_backtest.py",
    "cli/test_check.py",
    "cli/test_check_schedules.py",
    "cli/test_env_file.py",
    "cli/test_init.py",
    "cli/test_plugins_*",
    "cli/test_reload.py",
    "cli/test_run_*",
    "cli/test_sessions.py",
    "cli/test_spreadsheets.py",
    "cli/test_store_*",
    "cli/test_task_options.py",
    "core/app/test_batches.py",
    "core/app/test_bounds.py",
    "core/app/test_callables.py",
    "core/app/test_failure_details.py",
    "core/app/test_grants.py",
    "core/app/test_latecomers.py",
    "core/app/test_machines.py",
    "core/app/test_offers.py",
    "core/app/test_two_stores.py",
    "core/application/test_plugins.py",
    "core/coordination/test_figures.py",
    "core/coordination/test_gate.py",
    "core/coordination/test_task_lanes.py",
    "core/features/approvals/test_gate.py",
    "core/features/negotiation/test_negotiate.py",
    "core/runtime/test_executor_tools.py",
    "core/runtime/test_health.py",
    "core/runtime/test_waiting.py",
    "docs/test_guarantees.py",
    "docs/test_workers_page.py",
    "llm/agent/test_authority.py",
    "llm/agent/test_chats.py",
    "llm/agent/test_delegation.py",
    "llm/agent/test_hidden.py",
    "llm/agent/test_hostile_replies.py",
    "llm/agent/test_outages.py",
    "llm/agent/test_replicas.py",
    "llm/agent/test_serving.py",
    "llm/agent/test_turn_cost.py",
    "packaging/test_environments.py",
    "packaging/test_features.py",
    "packaging/test_wheels.py",
    "storage_file/test_file_store.py",
    "storage_sqlite/test_care.py",
    "storage_sqlite/test_sqlite_store.py",
)
"""Patterns of paths under `tests`, in which `*` also matches a slash."""

QUICK = (
    "chat/test_answers.py",
    "core/features/durable/test_durable.py",
    "core/features/durable/test_workflow_journals.py",
    "dashboard/test_server.py",
    "guests/test_seats.py",
    "llm/providers/test_agent.py",
    "mcp/test_work.py",
    "otel/test_plugin.py",
    "releases/test_api.py",
    "storage_postgres/test_feed.py",
    "storage_postgres/test_hosts.py",
    "websocket/test_transport.py",
    "with_a2a/test_voting.py",
    "with_langgraph/test_agent.py",
    "with_openai_agents/test_agent.py",
    "with_pydantic_ai/test_agent.py",
)
"""The exceptions to `SLOW`, so that `make test` tries each distribution."""


def is_slow(path):
    """Return whether the file with this path under `tests` belongs to the slow tier."""
    return path not in QUICK and any(fnmatchcase(path, pattern) for pattern in SLOW)
