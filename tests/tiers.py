"""Which tests `make test` runs, and which are left to `make test-slow`. Each test without `soak` is in one of the two.

A test is quick, unless it has the marker `slow`, or its file matches `SLOW` and `MAIN_PATHS` does not list it.
A new test needs no entry here. A new feature needs one in `MAIN_PATHS`. The cases in thinned.txt are left to the soak.
"""

from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import pytest

from tests.releases.recorded import PREVIOUS_RELEASE

SLOW = (
    # Anywhere: contract suites, random histories, and tests that start many processes.
    "*contract.py",
    "*_fuzz.py",
    "*_processes.py",
    "*_property.py",
    "*_races.py",
    # Folders whose tests start an app, servers, programs or a framework. `MAIN_PATHS` keeps a part of most.
    "acp/*",
    "ageing/*",
    "agent_contract/*",
    "chat/*",
    "cli/*",
    "core/app/test_*",
    "core/backtest/*",
    "core/app/workflows/*",
    "core/application/http/*",
    "core/app/polls/*",
    "core/coordination/streams/*",
    "core/application/supervisor/*",
    "core/app/facts/*",
    "core/testing/*",
    "dashboard/*",
    "e2e/*",
    "examples/*",
    "guests/*",
    "integrations/*",
    "llm/agent/*",
    "llm/long/*",
    "llm/providers/*",
    "llm/relay/*",
    "matrix/*",
    "mcp/*",
    "nats/*",
    "otel/*",
    "outbox/*",
    "releases/*",
    "storage_postgres/*",
    "stores/*",
    "web/*",
    "websocket/*",
    # The costly files of the other folders.
    "core/*_model.py",
    "core/adapters/test_interface.py",
    "core/application/test_plugins.py",
    "core/coordination/test_controls.py",
    "core/coordination/test_figures.py",
    "core/coordination/test_migrations.py",
    "core/coordination/test_pool_manager.py",
    "core/coordination/test_repair_pace.py",
    "core/coordination/test_retention.py",
    "core/coordination/test_retention_memory.py",
    "core/coordination/test_retention_steps.py",
    "core/coordination/test_task_crashes.py",
    "core/coordination/test_task_invariants.py",
    "core/coordination/test_task_lanes.py",
    "core/coordination/test_task_retries.py",
    "core/coordination/test_task_sharing.py",
    "core/coordination/test_why.py",
    "core/core/test_merkle.py",
    "core/core/test_store.py",
    "core/extensions/test_memory_store.py",
    "core/application/alerts/test_notices.py",
    "core/coordination/approvals/test_gate.py",
    "core/coordination/negotiation/test_negotiate.py",
    "core/app/schedules/test_schedule.py",
    "core/app/schedules/test_skipping.py",
    "core/app/schedules/test_stored.py",
    "core/network/test_discovery_index.py",
    "core/network/test_discovery_running.py",
    "core/network/test_discovery_signed.py",
    "core/network/test_document.py",
    "core/network/test_stored_replay_window.py",
    "core/network/transport/test_fair_mailboxes.py",
    "core/network/transport/test_store_transport.py",
    "core/plugins/test_checking.py",
    "core/plugins/test_describing.py",
    "core/plugins/test_disabling.py",
    "core/plugins/test_finding.py",
    "core/plugins/test_imports.py",
    "core/plugins/test_installed.py",
    "core/policy/test_scrypt.py",
    "core/policy/test_shared_limits.py",
    "core/runtime/test_backlogs.py",
    "core/runtime/test_cycles.py",
    "core/runtime/test_dead_letters.py",
    "core/runtime/test_every_task_ends.py",
    "core/runtime/test_executor_rules.py",
    "core/runtime/test_executor_tools.py",
    "core/runtime/test_fairness.py",
    "core/runtime/test_health.py",
    "core/runtime/test_hooks.py",
    "core/runtime/test_loop_life.py",
    "core/runtime/test_loop_tasks.py",
    "core/runtime/test_loop_work.py",
    "core/runtime/test_main_guard.py",
    "core/runtime/test_run_elsewhere.py",
    "core/runtime/test_start_atomic.py",
    "core/runtime/test_traces.py",
    "core/runtime/test_waiting.py",
    "core/test_imports.py",
    "core/test_moved.py",
    "docs/test_front_door.py",
    "docs/test_guarantees.py",
    "docs/test_notebook_page.py",
    "docs/test_reference.py",
    "docs/test_warnings.py",
    "docs/test_workers_page.py",
    "packaging/test_benchmark_limits.py",
    "packaging/test_environments.py",
    "packaging/test_features.py",
    "packaging/test_frameworks.py",
    "packaging/test_layers.py",
    "packaging/test_leaks.py",
    "packaging/test_shape.py",
    "packaging/test_shared_members.py",
    "packaging/test_wheels.py",
    "skills/test_skills_in_programs.py",
    "storage_file/test_crash_states.py",
    "storage_file/test_damage.py",
    "storage_file/test_failures.py",
    "storage_file/test_file_store.py",
    "storage_file/test_upkeep.py",
    "storage_sqlite/test_care.py",
    "storage_sqlite/test_corruption.py",
    "storage_sqlite/test_python_sqlite3.py",
    "storage_sqlite/test_sqlite_store.py",
    "storage_sqlite/test_writing_threads.py",
)
"""Patterns of paths under `tests`, in which `*` also matches a slash."""

MAIN_PATHS = {
    # Start.
    "install": [
        "packaging/test_install_lines.py",
        "cli/test_init.py::test_the_doctor_accepts_a_new_project",
    ],
    "assistants": [
        "docs/test_skill.py",
    ],
    # Jobs.
    "workers": [
        "docs/test_examples.py::test_a_reader_gets_what_the_page_shows[README.md]",
        "core/app/test_app.py::test_run_returns_the_result_of_a_call_that_was_submitted_before",
        "core/app/test_app.py::test_a_failure_has_the_type_and_the_text_of_what_was_raised",
        "core/app/test_app.py::test_plain_functions_run_in_processes_that_import_their_module_once",
        "core/app/test_changed_classes.py::test_a_value_that_does_not_fit_is_refused_by_name",
        "docs/test_warnings.py::test_a_task_that_runs_again_pays_once_with_its_key",
    ],
    "schedules": [
        "core/app/schedules/test_schedule.py::test_a_running_app_calls_the_function",
        "core/app/schedules/test_schedule.py::test_a_period_has_one_task_however_many_processes_look",
        "core/app/schedules/test_schedule.py::test_what_was_missed_is_made_up_for_once",
        "core/app/schedules/test_schedule.py::test_expressions_are_read_in_their_time_zone",
        "core/app/schedules/test_stored.py::test_a_schedule_is_set_paused_resumed_backfilled_and_deleted",
        "core/app/test_limits.py::test_each_value_has_its_own_limit_and_order_whoever_submits",
    ],
    "durable": [
        "core/app/workflows/test_durable.py",
        "core/app/workflows/test_direct_calls.py::test_steps_run_anywhere_and_subtasks_and_questions_in_an_open_app",
        "core/app/workflows/test_durable_endings.py::test_the_tries_of_a_step_share_a_key_and_a_long_backoff_parks_the_task",
        "core/app/workflows/test_durable_endings.py::test_the_handle_key_stream_and_parent_of_a_task_outlast_its_restarts",
        "core/app/workflows/test_durable_endings.py::test_events_carry_over_a_restart_in_order",
        "core/app/workflows/test_other_tasks.py::test_a_wait_for_another_task_parks_and_passes_a_check",
        "core/app/workflows/test_restarts.py::test_a_restart_keeps_its_turn_and_loads_what_earlier_tasks_have_saved",
        "core/app/workflows/test_workflow_journals.py::test_the_step_that_failed_is_shown_as_failed_also_after_a_retry_has_run_it",
    ],
    "pay-once": [
        "core/app/workflows/test_reruns.py::test_an_equal_call_gets_its_earlier_key_wherever_it_stands",
        "core/app/workflows/test_reruns.py::test_a_compensated_key_is_never_used_again_and_the_one_that_stands_is_kept",
        "core/coordination/streams/test_retried_parents.py::test_a_workflow_that_runs_anew_gets_all_events_again",
    ],
    "approvals": [
        "core/coordination/approvals/test_approvals.py",
        "core/app/workflows/test_never_begun.py::test_a_step_that_needs_approval",
        "core/testing/test_sandbox.py::test_events_and_approvals_reach_a_task_after_days",
        "cli/test_approvals_command.py::test_what_waits_is_listed_shown_and_approved",
    ],
    "talking": [
        "core/app/workflows/test_talking.py::test_a_workflow_is_asked_and_changed_wherever_it_crashes",
        "core/app/workflows/test_talking.py::test_many_callers_get_their_own_replies_and_forget_leaves_nothing",
        "core/app/workflows/test_talking.py::test_a_step_can_refuse",
    ],
    "sessions": [
        "core/app/test_sessions.py::test_workflows_take_turns_and_pass_a_state_on",
        "core/app/test_sessions.py::test_calls_share_a_task_until_it_ends",
        "core/app/test_sessions.py::test_replace_takes_delayed_and_waiting_tasks_and_leaves_a_parked_one",
    ],
    "deploys": [
        "core/app/workflows/test_workflow_compensations.py::test_each_ending_but_a_result_compensates_newest_first",
        "core/app/workflows/test_workflow_compensations.py::test_a_workflow_that_completes_is_not_compensated",
        "core/app/workflows/test_workflow_compensations.py::test_a_step_that_a_crash_has_cut_short_is_compensated_with_none",
        "core/app/workflows/test_durable_endings.py::test_a_cancel_runs_the_cleanup_once_and_nothing_else",
        "core/app/workflows/test_durable_undos.py::test_a_cancel_does_not_undo_again_what_a_failed_attempt_has_undone",
        "core/app/workflows/test_durable_deploys.py::test_changed_is_false_where_old_code_has_passed",
        "core/app/workflows/test_workflow_fit.py::test_a_misfit_runs_nothing_says_why_and_ends_after_a_rollback[renamed]",
        "core/app/workflows/test_workflow_fit.py::test_a_harmless_edit_fits[ahead of the task]",
        "core/app/workflows/test_workflow_values.py::test_a_value_is_not_validated_again_after_a_deploy",
        "core/app/workflows/test_workflow_fit.py::test_a_fix_with_changed_fits_the_tasks_from_before_and_after_the_bad_deploy",
        "core/app/workflows/test_workflow_fit.py::test_retry_changed_accepts_the_new_code_under_the_same_id",
    ],
    "web": [
        "web/test_recipes.py::test_fastapi_answers_whatever_its_tasks_do",
        "core/testing/test_web_routes.py::test_a_route_stores_a_task_which_runs_when_somebody_waits_for_it",
        "core/testing/test_web_routes.py::test_a_view_publishes",
    ],
    "outbox": [
        "outbox/test_relay.py::test_only_a_committed_task_runs",
    ],
    "testing": [
        "core/testing/test_sandbox.py::test_a_plain_function_runs_in_memory_whatever_store_the_app_names",
        "core/testing/test_sandbox.py::test_a_schedule_a_pool_and_a_model_work_in_an_app_that_the_test_makes",
        "core/testing/test_sandbox.py::test_correct_code_survives_a_crash_at_each_step_sleep_and_subtask",
        "core/testing/test_replace_model.py::test_a_replaced_model_needs_no_key_and_no_library",
        "core/testing/test_replace_model.py::test_a_chat_gets_the_replies",
        "core/testing/test_replace_added_models.py::test_a_script_calls_tools_and_shows_what_was_sent",
        "core/testing/test_simulation.py::test_the_functions_of_a_program_run_in_virtual_time",
    ],
    # Models.
    "llm": [
        "llm/agent/test_tasks.py",
        "llm/agent/test_serving.py::test_the_model_gets_whole_inputs_in_their_spelling_and_the_caller_its_type",
        "llm/agent/test_serving.py::test_a_deploy_repeats_only_the_call_in_flight_and_the_stream_says_so",
        "agent_contract/test_llm_agent.py::TestLLMAgent::test_an_approved_tool_runs_once_and_the_wait_changes_no_request",
        "agent_contract/test_llm_agent.py::TestLLMAgent::test_a_session_remembers_its_tool_calls",
    ],
    "models": [
        "llm/providers/test_agent.py",
        "llm/providers/test_model_names.py::test_the_program_of_the_guide_answers",
        "llm/providers/test_fallback.py::test_the_next_is_asked_when_one_cannot_answer",
    ],
    "billing": [
        "cli/test_usage_command.py::test_the_table_shows_no_paid_or_unpriced_call_as_free",
        "cli/test_usage_command.py::test_a_name_in_csv_stays_text",
        "dashboard/test_usage_page.py::test_a_month_has_a_bar_for_each_day_and_a_row_for_each_tenant",
    ],
    "spending": [
        "llm/agent/test_task_budget.py::test_it_follows_the_work_through_functions_workers_and_tools",
        "llm/agent/test_user_budget.py::test_it_counts_for_one_user_over_all_sessions_and_agents_until_the_period_ends",
        "llm/agent/test_user_budget.py::test_it_holds_beside_the_budget_of_a_task_and_that_of_another_period",
        "agent_contract/test_llm_agent.py::TestLLMAgent::test_no_request_begins_past_the_budget",
        "chat/test_budgets.py::test_a_users_budget_counts_over_all_threads_and_protocols",
    ],
    "workflow-tools": [
        "agent_contract/test_workflow_tools.py::test_the_stream_shows_the_call_once[pydantic-ai]",
        "core/app/test_handle_by_key.py::test_each_method_follows_a_retry",
    ],
    "long-tasks": [
        "llm/long/test_long_tasks.py::test_old_results_are_cleared_at_once_and_stay_readable",
        "llm/long/test_long_tasks.py::test_a_summary_is_charged_and_not_streamed_and_the_effects_follow_it",
        "llm/long/test_long_tasks.py::test_a_retry_goes_on_where_the_budget_was_used_up_also_at_a_summary",
        "llm/long/test_long_tasks.py::test_a_restart_asks_for_no_summary_again_and_gives_the_same_prompt",
    ],
    "skills": [
        "skills/test_skills_in_agents.py",
    ],
    "guardrails": [
        "llm/agent/test_checks.py::test_no_unchecked_text_reaches_a_model_or_a_reader[alone]",
        "llm/agent/test_checks.py::test_computed_instructions_end_the_prompt",
    ],
    "erase": [
        "cli/test_erasure.py::test_no_way_into_the_store_keeps_her_words[sqlite-False]",
    ],
    "users": [
        "core/app/test_grants.py::TestUsers::test_all_that_a_task_leads_to_knows_the_user",
        "core/app/test_grants.py::TestTotals::test_a_period_counts_for_the_user_across_tasks",
        "llm/agent/test_grants.py::test_only_what_is_listed_is_in_the_prompt",
        "chat/test_ai_sdk.py::test_the_grant_of_the_user_applies",
        "chat/test_ai_sdk.py::test_nobody_reads_stops_or_approves_the_thread_of_another",
    ],
    "backtests": [
        "cli/test_backtest.py::test_the_report_marks_changed_words_ends_with_the_worst_and_shows_no_secret",
    ],
    # Chat.
    "chat": [
        "docs/test_chat_page.py",
        "chat/test_answers.py",
        "llm/agent/test_agent_stream.py::test_a_page_answers_the_approval_that_the_stream_names",
    ],
    "chat-clients": [
        "chat/test_drafts.py::test_a_reload_has_each_word_once",
        "chat/test_ai_sdk.py::test_text_and_calls_stream_without_secrets_and_the_history_has_the_same",
        "chat/test_ai_sdk.py::test_a_reload_replays_the_text_in_one_piece_and_follows_it",
        "chat/test_ai_sdk.py::test_a_file_reaches_the_model_and_the_history",
        "chat/test_ai_sdk.py::test_only_the_staff_approve_other_tools_and_the_response_stays_alive",
        "chat/test_needs.py::test_a_request_for_the_staff_is_a_need_at_once",
        "chat/test_refusals.py::test_every_route_needs_a_login",
    ],
    "page-tools": [
        "chat/test_page_tools.py::test_the_page_runs_a_call_and_the_same_answer_goes_on",
        "chat/test_page_tools.py::test_over_ag_ui_a_call_is_pending_until_a_tool_message_answers_it[address-fields0-result0]",
    ],
    "conversations": [
        "chat/test_ai_sdk.py::test_a_stop_keeps_the_text_and_frees_the_thread",
        "chat/test_buttons.py::test_a_new_message_stops_the_open_answer",
        "chat/test_buttons.py::test_an_edit_replaces_its_message_and_the_later_ones_and_runs_once",
        "chat/test_buttons.py::test_a_regeneration_replaces_an_ended_answer_once",
        "chat/test_buttons.py::test_a_user_finds_their_latest_threads_until_they_are_erased",
        "llm/agent/test_earlier_calls.py::test_a_failed_call_is_kept_and_a_refused_one_is_not",
    ],
    "memory": [
        "core/app/facts/test_user_facts.py::test_the_next_chat_begins_with_the_facts_as_one_line_of_data",
        "core/app/facts/test_user_facts.py::test_facts_outlast_chats_and_end_with_their_user_or_a_year_after_their_last_use",
    ],
    "assistant-ui": [
        "chat/test_ai_sdk.py::test_the_user_decides_after_a_reload[True-available-]",
        "chat/test_ai_sdk.py::test_the_user_decides_after_a_reload[False-denied-]",
    ],
    "copilotkit": [
        "chat/test_ag_ui.py::test_a_run_streams_and_a_new_client_gets_the_thread",
        "chat/test_ag_ui.py::test_an_approval_is_an_interrupt_that_a_new_client_can_answer[answer0-effects0]",
        "chat/test_ag_ui.py::test_a_failure_is_an_error_and_a_stop_cancels_the_run",
    ],
    "open-webui": [
        "chat/test_openai.py::test_the_agent_is_a_model_whose_tools_stay_on_the_server",
        "chat/test_openai.py::test_the_history_and_files_count_but_not_the_instructions_of_a_client",
        "chat/test_openai_retries.py::test_a_streamed_retry_gets_the_whole_answer",
    ],
    # Agents together.
    "llm-team": [
        "llm/agent/test_delegation.py::test_a_specialist_works_once_within_the_budget_and_only_while_it_is_wanted[llm-None-]",
        "llm/agent/test_delegation.py::test_a_session_stays_with_the_specialist_who_sees_the_conversation",
        "chat/test_team.py::test_the_user_gets_progress_live_text_and_sources_and_the_same_after_a_reload",
    ],
    "team-patterns": [
        "core/coordination/negotiation/test_negotiate.py::test_terms_keep_their_type_among_all_kinds_of_parties",
    ],
    "cooperate": [
        "core/app/polls/test_cooperation.py::test_an_auction_ends_once_all_have_bid_passed_or_failed",
        "core/app/polls/test_cooperation.py::test_the_named_governance_decides_in_each_run",
        "core/application/test_named_agents.py::test_each_winner_of_an_auction_takes_its_job",
    ],
    "messages": [
        "core/app/test_app.py::test_an_agent_answers_questions_and_says_why_it_cannot",
        "core/app/polls/test_cooperation.py::test_each_subscriber_gets_each_event_once_and_a_failed_one_again",
    ],
    "names": [
        "core/app/test_machines.py::test_one_replica_answers_and_a_dead_one_is_replaced_within_30_seconds",
        "core/app/test_machines.py::test_with_a_seat_for_each_machine_the_winner_gets_the_work",
    ],
    # Guests.
    "guests": [
        "guests/test_work.py::test_an_unchanged_app_works_as_a_guest_and_streams_its_progress",
        "guests/test_seats.py::test_a_member_votes_and_bids_and_gets_the_work_that_it_wins",
    ],
    "guests-in-production": [
        "guests/test_suppliers.py::test_a_failing_guest_rests_and_its_tasks_wait_for_a_busy_worker",
        "guests/test_renewal.py::test_a_guest_works_through_its_renewal_and_both_receipts_verify",
    ],
    # Integrations.
    "pydantic-ai": [
        "integrations/pydantic_ai/test_agent.py::test_the_model_is_held_to_the_type_that_the_caller_wants",
        "integrations/pydantic_ai/test_agent.py::test_a_session_has_its_system_prompt_and_its_latest_exchanges",
        "integrations/pydantic_ai/test_agent.py::test_a_budget_of_two_stops_at_two",
        "integrations/pydantic_ai/test_agent.py::test_the_stream_has_the_items_of_an_llm_agent",
        "agent_contract/test_pydantic_ai.py::TestPydanticAI::test_an_approved_tool_runs_once_and_the_wait_changes_no_request",
    ],
    "langgraph": [
        "integrations/langgraph/test_agent.py::test_a_chat_graph_gets_a_message_streams_and_shows_its_calls",
        "integrations/langgraph/test_agent.py::test_a_session_is_a_thread_that_keeps_a_failed_request_too",
        "integrations/langgraph/test_agent.py::test_a_retry_repeats_only_the_node_that_failed",
        "integrations/langgraph/test_agent.py::test_money_is_charged_at_the_given_prices",
        "integrations/langgraph/test_own_nodes.py::test_an_answer_does_not_cover_the_next_reply",
        "integrations/langgraph/test_approvals.py::test_a_tool_node_asks_about_all_calls_before_any_runs",
        "agent_contract/test_langgraph.py::TestLangGraph::test_an_approved_tool_runs_once_and_the_wait_changes_no_request",
    ],
    "openai-agents": [
        "integrations/openai_agents/test_agent.py::test_a_session_starts_each_task_with_the_first_agent_as_the_sdk_does",
        "integrations/openai_agents/test_agent.py::test_a_retry_runs_only_the_tool_that_has_raised",
        "integrations/openai_agents/test_agent.py::test_returning_sets_the_output_type_also_after_a_handoff",
        "agent_contract/test_openai_agents.py::TestOpenAIAgents::test_an_approved_tool_runs_once_and_the_wait_changes_no_request",
    ],
    "write-an-adapter": [
        "agent_contract/test_llm_agent.py::TestLLMAgent::test_the_stream_ties_each_result_and_approval_to_its_call",
        "agent_contract/test_pydantic_ai.py::TestPydanticAI::test_a_marked_tool_is_refused_where_a_task_runs_the_agent",
    ],
    "any-framework": [
        "llm/relay/test_relay.py::test_a_call_is_charged_once_whichever_way_it_passes",
        "llm/relay/test_relay.py::test_a_used_up_budget_fails_the_task_without_a_retry_whatever_the_framework_makes_of_it",
        "llm/relay/test_resume.py::test_any_series_of_interruptions_repeats_only_the_call_in_flight[True-openai]",
    ],
    "mcp": [
        "mcp/test_tools.py::test_every_tool_of_the_server_is_a_tool",
        "mcp/test_serve.py::test_a_client_over_stdio_submits_a_task_and_gets_its_result",
    ],
    "a2a": [
        "integrations/a2a/test_agent.py::test_the_result_is_the_reply_or_the_artifacts",
        "integrations/a2a/test_serve.py::test_the_agent_a2a_calls_this_server",
        "integrations/a2a/test_voting.py",
    ],
    "coding-agents": [
        "mcp/test_work.py::test_ten_tasks_are_ten_executions_also_among_subagents",
        "mcp/test_work.py::test_the_client_of_the_sdk_is_a_worker",
        "mcp/test_work.py::test_a_disconnected_client_is_replaced_and_its_late_report_refused",
    ],
    "dask": [
        "integrations/dask/test_cluster.py::test_a_total_holds_and_a_rejected_call_gives_its_amount_back",
    ],
    # Production.
    "service": [
        "cli/test_run.py::test_the_agents_of_the_file_run_until_they_are_done",
    ],
    "containers": [
        "docs/test_deploy_files.py::test_a_worker_has_time_to_stop_before_it_is_killed",
    ],
    "postgres": [
        "storage_postgres/test_hosts.py::test_a_project_moves_from_sqlite_with_its_results_claims_and_open_tasks",
        "storage_postgres/test_hosts.py::test_messages_go_through_the_store_unless_a_transport_is_named",
    ],
    "cluster": [
        "core/app/test_programs.py::test_each_process_has_a_worker_of_each_function_and_one_has_the_agent",
    ],
    "secure": [
        "llm/agent/test_injection.py",
        "core/app/test_machines.py::test_a_rotated_key_is_replaced_on_each_machine_and_can_do_nothing_more",
    ],
    "backup": [
        "cli/test_store_copy.py::test_a_copy_there_and_back_is_equal[file]",
    ],
    "upgrading": [
        f"releases/test_stores.py::test_open_tasks_are_finished[{PREVIOUS_RELEASE}-sqlite-committed]",
        "core/coordination/test_later_release.py",
        "core/runtime/test_takeover.py",
    ],
    "alerts": [
        "core/application/alerts/test_notices.py::test_a_need_is_told_once_and_resolved_without_a_customers_data",
    ],
    "on-call": [
        "cli/test_on_call.py::test_a_search_finds_the_tasks_of_one_customer_by_its_index",
        "cli/test_on_call.py::test_failures_are_retried_at_a_rate_and_once",
        "cli/test_on_call.py::test_controls_are_listed_and_ended",
        "cli/test_operating.py::test_the_doctor_names_every_problem_with_its_fix",
        "cli/test_redo.py::test_the_named_step_runs_anew_and_so_do_the_later_calls_whose_arguments_change",
    ],
    "dashboard": [
        "dashboard/test_server.py::test_a_page_shows_the_store_and_writes_nothing",
        "dashboard/test_server.py::test_strangers_can_neither_look_nor_act",
        "dashboard/test_api.py::test_a_function_is_submitted_once_and_waited_for",
        "dashboard/test_api.py::test_an_approval_is_listed_and_answered_once",
        "dashboard/test_api.py::test_a_task_is_released_cancelled_and_retried",
    ],
    "observability": [
        "core/observability/test_logging.py",
        "core/observability/test_metrics.py",
    ],
    # The platform and its plugins.
    "agent-runtime": [
        "websocket/test_transport.py::test_a_runtime_binds_the_identity_of_its_agent",
    ],
    "plugins": [
        "cli/test_plugins_command.py::test_list_shows_what_is_installed_and_imports_nothing",
    ],
    "write-a-plugin": [
        "cli/test_plugins_new.py::test_a_new_plugin_runs_as_its_readme_says[tool]",
    ],
    "write-a-feature": [
        "cli/test_plugins_new.py::test_a_new_plugin_runs_as_its_readme_says[feature]",
    ],
    # The folders of `_features` that have no guide of the same name.
    "backtest": [
        "cli/test_backtest.py::test_the_report_marks_changed_words_ends_with_the_worst_and_shows_no_secret",
    ],
    "http": [
        "core/application/http/test_task_api.py::test_a_key_submits_once",
        "core/application/http/test_task_api.py::test_a_stream_is_live_resumes_and_ends_with_the_task",
    ],
    "negotiation": [
        "core/coordination/negotiation/test_negotiation.py",
    ],
    "polls": [
        "core/app/polls/test_ballot.py",
        "core/app/polls/test_contract_net.py::test_the_lowest_bid_gets_the_lease_and_nobody_else_the_task",
    ],
    "processes": [
        "core/runtime/processes/test_processes.py::test_functions_take_turns_and_a_task_without_a_process_is_not_claimed",
    ],
    "streams": [
        "core/coordination/streams/test_streams.py::test_items_arrive_while_the_task_runs_and_all_before_the_stream_ends",
    ],
    "supervisor": [
        "core/application/http/test_endpoint.py::test_one_process_says_how_its_agents_are",
    ],
    "topics": [
        "core/app/polls/test_cooperation.py::test_each_subscriber_gets_each_event_once_and_a_failed_one_again",
    ],
    "user_facts": [
        "core/app/facts/test_user_facts.py::test_facts_reach_no_other_user_and_no_task_whose_grant_lacks_recall",
    ],
    # The distributions that have no guide of the same name.
    "acp": [
        "acp/test_agent.py::test_two_agents_do_ten_tasks_once_each",
        "acp/test_agent.py::test_a_person_sees_and_answers_what_is_not_allowed_in_advance",
    ],
    "cli": [
        "cli/test_tasks_command.py",
    ],
    "core": [
        "core/app/test_worker.py",
    ],
    "nats": [
        "nats/test_app.py",
    ],
    "otel": [
        "otel/test_plugin.py",
    ],
    "storage-file": [
        "storage_file/test_file_store.py::test_a_config_builds_it_by_name",
        "storage_file/test_file_store.py::TestFileStore::test_every_plain_value_comes_back_equal",
        "storage_file/test_file_store.py::TestFileStore::test_compare_and_set_writes_when_the_version_is_the_expected_one",
    ],
    "storage-postgres": [
        "storage_postgres/test_feed.py::test_a_batch_that_commits_and_is_overwritten_during_a_read_comes_whole",
        "storage_postgres/test_feed.py::test_a_slow_writer_hides_no_key_that_a_later_one_has_overwritten",
        "storage_postgres/test_feed.py::test_a_write_whose_backend_is_killed_before_its_mark_is_stored_once",
    ],
    "storage-sqlite": [
        "storage_sqlite/test_opening.py",
        "storage_sqlite/test_sqlite_store.py::TestSQLiteStore::test_every_plain_value_comes_back_equal",
        "storage_sqlite/test_sqlite_store.py::TestSQLiteStore::test_compare_and_set_writes_when_the_version_is_the_expected_one",
    ],
    "websocket": [
        "websocket/test_transport.py::test_direct_topic_and_broadcast_messages_reach_whom_they_are_for",
        "websocket/test_transport.py::test_a_runtime_binds_the_identity_of_its_agent",
        "websocket/test_transport.py::test_it_is_a_plugin",
    ],
}
"""The tests that show the main path of each feature. They are quick even if their file matches `SLOW`.

A key is the name of a guide, of a folder of `_features`, or of a distribution without `converge-`. An entry is an id
of pytest without `tests/`: a file, a test function, or one case of a parametrized function.
"""

LISTED_TESTS = {test for tests in MAIN_PATHS.values() for test in tests}
LISTED_FILES = {test.partition("::")[0] for test in LISTED_TESTS}
TIERS = pytest.StashKey[dict]()
"""In the stash of pytest's config: "quick", "slow" or "soak" for the id of each collected test, selected or not."""


def read_thinned_cases():
    """Return the ids in thinned.txt, in which each file is followed by its cases, indented."""
    cases = set()
    for line in Path(__file__).with_name("thinned.txt").read_text("utf-8").splitlines():
        if line.startswith("tests/"):
            file = line.removeprefix("tests/")
        elif line.startswith(" "):
            cases.add(f"{file}::{line.strip()}")
    return cases


THINNED_CASES = read_thinned_cases()


def entries_for(test):
    """Return the entries that would list the test with this id: its file, its function, and the id itself."""
    return {test.partition("::")[0], test.partition("[")[0], test}


@cache  # each worker asks once for each test
def matches_slow(file):
    return any(fnmatchcase(file, pattern) for pattern in SLOW)


def has_only_slow_tests(file):
    """Return whether the quick tier can leave out the file with this path under `tests`."""
    return file not in LISTED_FILES and matches_slow(file)


def is_slow(test):
    """Return whether `SLOW` and `MAIN_PATHS` put the test with this id into the slow tier. Markers do not count."""
    return LISTED_TESTS.isdisjoint(entries_for(test)) and matches_slow(test.partition("::")[0])
