"""The tests that are skipped on Windows, by what they need. A test that shows a fault of Converge is not listed.

An entry is `FILE::PATTERN` below tests/, where `*` matches any text, or a FILE that is not imported at all.
"""

import re
from pathlib import Path

import pytest

NEEDS = {
    "processes for agents, plain functions or tools": """
        core/app/test_app.py::test_a_caller_that_goes_away_ends_the_work
        core/app/test_app.py::test_a_failure_has_the_type_and_the_text_*
        core/app/test_app.py::test_a_script_without_a_main_guard_*
        core/app/test_app.py::test_plain_functions_run_in_processes_*
        core/app/test_hooks.py::test_hooks_run_in_the_process_*
        core/runtime/processes/test_processes.py::test_functions_take_turns_*
        core/runtime/processes/test_processes.py::test_a_backlog_does_not_starve_*
        core/app/test_programs.py::test_a_script_runs_a_wrapped_function_*
        core/coordination/streams/test_streams.py::test_a_plain_function_emits_from_its_process
        core/runtime/processes/test_task_processes.py
        core/application/http/test_endpoint.py::test_many_processes_*
        core/application/http/test_endpoint.py::test_a_task_is_counted_once_*
        core/application/http/test_endpoint.py::test_a_process_that_hangs_*
        core/application/test_own_tools.py::test_a_rule_for_tools_that_the_executor_never_sees_*process*
        core/application/test_plugins.py::test_*the_process_executor*
        core/application/supervisor/test_supervisor.py::test_a_process_that_*
        core/application/supervisor/test_supervisor.py::test_a_stop_ends_the_other_processes_*
        core/runtime/processes/test_child_processes.py
        core/runtime/test_executor_contract.py::TestProcessExecutor::*
        core/runtime/test_tools_page.py::test_the_contract_on_the_page_*
        core/runtime/test_traces.py::test_a_tool_sees_the_span_of_its_call_wherever_*
        core/test_imports.py::test_all_of_core_but_its_testing_kit_*
    """,
    "Unix signals, process groups or fork": """
        core/app/test_app.py::test_ctrl_c_leaves_*
        core/app/test_app.py::test_run_without_an_argument_*
        core/app/test_faults.py::test_a_message_that_kills_*
        core/application/test_keys_and_lock.py::test_a_child_that_inherited_*
        core/application/test_signals.py::test_the_first_signal_*
        core/application/test_signals.py::test_a_request_that_came_*
        core/application/test_signals.py::test_a_process_that_something_blocks_*
        core/coordination/test_migrations.py::test_the_next_process_finishes_after_a_kill*
        core/core/test_identity.py::test_a_process_killed_while_saving_*
        core/plugins/test_checking.py::test_each_plugin_is_judged_*
        core/plugins/test_checking.py::test_a_hanging_import_*
        core/plugins/test_checking.py::test_a_check_that_is_given_up_*
        storage_sqlite/test_processes.py::test_a_forked_child_*
        storage_sqlite/test_writing_threads.py::test_an_interrupted_caller_*
    """,
    "Unix file modes, links, named pipes or resource limits": """
        core/app/test_programs.py::test_the_search_for_the_config_*
        core/application/test_keys_and_lock.py::test_a_key_that_others_may_read_*
        core/application/test_keys_and_lock.py::test_a_key_folder_that_others_*
        core/application/test_keys_and_lock.py::test_the_lock_of_a_run_does_not_follow_a_link
        core/core/test_identity.py::test_a_key_file_that_others_can_reach_*
        core/core/test_identity.py::test_folders_and_pipes_*
        storage_sqlite/test_opening.py::test_opening_makes_the_folders_and_files_that_only_the_owner_*
        storage_sqlite/test_processes.py::test_a_write_that_finds_no_space_*
        storage_sqlite/test_processes.py::test_a_read_only_folder_*
    """,
    "to delete or replace an open file": """
        core/application/supervisor/test_runs.py::test_a_run_ends_when_its_store_is_deleted
        core/observability/test_logging.py::test_a_file_gets_whole_lines_and_a_new_one_*
        core/observability/test_logging.py::test_a_file_that_can_no_longer_be_written_*
    """,
    "inotify, or an event loop that waits for descriptors; Windows polls": """
        core/core/test_notices.py::test_each_change_*
        core/core/test_notices.py::test_reading_is_no_change
        core/core/test_notices.py::test_a_file_*
        core/core/test_notices.py::test_there_are_none_when_*
        core/core/test_notices.py::test_a_closed_*
        core/core/test_notices.py::test_with_notices_*
        core/core/test_notices.py::test_many_writes_*
        core/core/test_notices.py::test_an_event_loop_*
        core/runtime/test_waiting.py::test_a_watch_of_a_silent_store_*
        core/testing/test_contract_catches.py::*[TellsForGood-*
        storage_sqlite/test_lanes.py::test_holds_reach_other_objects_and_send_no_notice
    """,
    "the file store": """
        core/coordination/test_pool_processes.py::*[file]
        core/network/transport/test_store_processes.py::*[file*]
        core/runtime/test_waiting.py::*[file]
        core/test_public_names.py::test_all_is_*[converge.extensions.storage.file]
    """,
    "/proc to count open files": """
        core/runtime/test_cycles.py::test_cycles_under_traffic_*
        storage_sqlite/test_opening.py::test_*_descriptor*
    """,
    "what Wine lacks: symbolic links, and fast file calls": """
        storage_sqlite/test_sqlite_store.py::test_store_objects_on_one_file_see_each_other_through_a_link_too
        storage_sqlite/test_sqlite_store.py::test_asking_for_changes_costs_microseconds
    """,
    "the packages that `make wine` does not install": """
        core/app/workflows/test_kinds.py::test_the_stored_names_*
        core/test_public_names.py::test_all_is_*[converge.acp]
        core/test_public_names.py::test_all_is_*[converge.langgraph]
        core/test_public_names.py::test_all_is_*[converge.extensions.otel]
        core/test_public_names.py::test_all_is_*[converge.openai_agents]
        core/test_public_names.py::test_all_is_*[converge.pydantic_ai]
    """,
    "fcntl or Unix sockets, which the examples in the docs use": """
        core/testing/test_write_a_store_page.py::test_the_stores_on_the_page_*
        core/testing/test_write_a_store_page.py::test_a_damaged_file_*
        core/testing/test_write_a_transport_page.py::test_the_t*_on_the_page_*
    """,
}
_ENTRIES = [(entry, need) for need, entries in NEEDS.items() for entry in entries.split()]
_PATTERNS = [(re.compile(re.escape(entry).replace(r"\*", ".*")), need) for entry, need in _ENTRIES]


def need_of(name: str) -> str | None:
    return next((need for pattern, need in _PATTERNS if pattern.fullmatch(name.removeprefix("tests/"))), None)


class SkippedModule(pytest.Module):
    def collect(self):
        pytest.skip(f"needs {need_of(self.nodeid)}")


def pytest_pycollect_makemodule(module_path, parent):
    name = module_path.relative_to(Path(__file__).parent).as_posix()
    return SkippedModule.from_parent(parent, path=module_path) if need_of(name) else None


def pytest_collection_modifyitems(items):
    for item in items:
        if need := need_of(item.nodeid):
            item.add_marker(pytest.mark.skip(reason=f"needs {need}"))
