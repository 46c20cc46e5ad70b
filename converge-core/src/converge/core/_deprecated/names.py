"""The names that have left a module since a release. It is imported only when a name or a module is not found."""

NAMES = {
    "cli.commands.approvals": {"cli._commands.approvals": "approvals"},
    "cli.commands.plugins": {"cli._commands.plugins": "plugins"},
    "cli.commands.run": {"cli._commands.run": "run"},
    "cli.commands.store": {"cli._commands.store": "store"},
    "cli.copying": {"cli._store_copy": "Copied OnProgress copy"},
    "cli.errors": {"cli._errors": "DestinationNotEmpty SourceTooBusy"},
    "cli.output": {"cli._output": "print_json printable readable_json"},
    "cli.store_names": {"application._store_names": "NamedStore named_store same_data"},
    "coordination.amounts": {"coordination._protocols.checks": "Amount"},
    "coordination.approval_record": {"coordination.approvals": "ApprovalRecord ApprovalState"},
    "coordination.auction_record": {
        "coordination.bidding": "AuctionResult Bid",
        "_features.polls.auction_record": "MAX_BIDDERS MAX_CONTENT_BYTES",
    },
    "coordination.auction_rules": {
        "_features.polls.auction_record": (
            "DUTCH=_DUTCH ENGLISH=_ENGLISH FIRST_PRICE=_FIRST_PRICE SECOND_PRICE=_SECOND_PRICE"
        )
    },
    "coordination.ballot": {"coordination.ballots": "BallotBox"},
    "coordination.ballot_errors": {
        "coordination.errors": "BallotError BallotExists BallotOpen GovernanceUnavailable UnknownBallot"
    },
    "coordination.ballot_record": {
        "coordination.ballots": "Ballot Outcome=BallotResult",
        "_features.polls.ballot_record": "check_option check_rules=_check_rules",
    },
    "coordination.claims": {"coordination.task_manager": "Claim", "coordination._tasks.known.claims": "ClaimBook"},
    "coordination.constraints": {
        "coordination._tasks.record": "MAX_RETRY_PAUSE_SEC",
        "coordination._tasks.rules": "DEFAULT_CLAIM_TTL_SEC DEFAULT_MAX_ATTEMPTS check_constraints=_check_constraints",
    },
    "coordination.delegation_record": {
        "_features.negotiation.delegation_record": "MAX_DEPTH DelegationRecord why_not_in_force=inactive_reason"
    },
    "coordination.delegation_scope": {
        "_features.negotiation.delegation_record": ("MAX_ACTIONS Scope excess limits_of=_limits_of permits read_scope")
    },
    "coordination.equality": {"core.plain": "copied same"},
    "coordination.move_records": {"coordination._protocols.checks": "check_agent is_time"},
    "coordination.negotiation_record": {
        "coordination.negotiation": "Proposal",
        "_features.negotiation.session_record": "MAX_CONTENT_BYTES MAX_HISTORY MAX_PARTICIPANTS",
    },
    "coordination.pool_ballots": {"coordination.ballots": "PoolBallots replay=recount"},
    "coordination.pool_outcomes": {"coordination.task_trust": "TaskOutcome TaskTrust outcomes_of"},
    "coordination.pool_policies": {"coordination._membership.pools": "Policies PoolPolicies"},
    "coordination.pool_record": {"coordination._membership.pools": "POLICIES=_POLICIES PoolRecord read_spec"},
    "coordination.records": {"core._store.records": "Record decoded"},
    "coordination.task_desk": {"coordination.task_manager": "MAX_TOGETHER", "runtime._deprecated": "TaskDesk"},
    "coordination.task_index": {
        "coordination.task_manager": "Filter TaskProgress",
        "coordination._tasks.known.ready": "ANYTHING",
    },
    "coordination.task_moves": {"coordination.task_manager": "ClaimMove Move MoveResult ReportMove SubmitMove"},
    "coordination.task_record": {"coordination.task_manager": "TaskEvent", "coordination._tasks.record": "MAX_HISTORY"},
    "coordination.task_steps": {"coordination._tasks.planner": "check_agent"},
    "core.adapter": {"core.store": "LockingAdapter=_VersionedAdapter adapter_of=versioned"},
    "core.aead": {"extensions.crypto": "decrypt derive_key encrypt secure_random_bytes", "core._aead": "KEY_BYTES"},
    "core.decision_data": {"coordination.approvals": "decision_from_plain decision_to_plain"},
    "core.ed25519": {
        "core.identity": (
            "BACKEND=ED25519_BACKEND SIGNATURE_BYTES SMALL_ORDER_Y=_SMALL_ORDER_Y check_public_key fingerprint_of "
            "KEY_BYTES verify=verify_signature"
        )
    },
    "core.feed": {"core.store": "Feed check_cursor"},
    "core.file_notices": {"core.store": "FileNotices"},
    "core.follower": {"core._store.records": "Follower"},
    "core.ids": {"core.message": "new_id"},
    "core.limits": {
        "core.message": "DEFAULT_FRAME_BYTES MAX_FRAME_BYTES",
        "core.plain": "MAX_INT MAX_TEXT_BYTES check_count check_text sorted_copy",
        "core._wire": "HEADER_NAMES MAX_ELEMENTS MAX_TOPICS MAX_TREE_SIZE check_headers pack_value=pack_limited",
    },
    "core.merkle": {
        "core._wire": "HASH_BYTES leaf_hash node_hash tree_with_paths",
        "runtime._deprecated": "path_sides root_from_path",
    },
    "core.notices": {
        "core.store": "Notices",
        "core._store.notices": "POLL_INTERVAL_SEC QUIET_INTERVAL_SEC QUIET_SEC Pace",
    },
    "core.plain_json": {"core.plain": "Json from_json to_json"},
    "core.snapshot": {"runtime._deprecated": "Snapshot"},
    "core.tool_call": {"core.tools": "ToolCall calling current_call"},
    "core.tool_reference": {"runtime._tools.reference": "MAIN_NAME=_MAIN_NAME ToolReference"},
    "core.tool_schema": {"core._tool_schema": "Documentation ToolSchema documentation_of schema_of"},
    "core.tool_source": {"core.tools": "ToolSource"},
    "core.wire": {
        "core.errors": "SignatureError",
        "core.message": "DEFAULT_FRAME_BYTES MAX_FRAME_BYTES",
        "core._wire": "PURPOSE VERSION Body decode_body join signer_of split verify",
    },
    "extensions.llm.agent": {"extensions.llm": "LLMAgent"},
    "extensions.llm.anthropic_messages": {
        "extensions.llm._providers.anthropic": "MessageStream=_MessageStream request_messages=_system_and_turns"
    },
    "extensions.llm.anthropic_provider": {
        "extensions.llm": "AnthropicProvider",
        "extensions.llm._providers.anthropic": "AnthropicOptions",
    },
    "extensions.llm.arguments": {
        "extensions.llm._providers.completions": "json_text=arguments_json portable_id tool_call"
    },
    "extensions.llm.blocking": {"extensions.llm._providers.blocking_chat": "blocking_loop iterate wait_for"},
    "extensions.llm.blocking_chat": {"extensions.llm": "BlockingChat"},
    "extensions.llm.budget": {"extensions.llm": "Budget", "extensions.llm._agent.budget": "Exhausted"},
    "extensions.llm.chat": {"extensions.llm": "as_chat_provider", "extensions.llm._providers.base": "check_ready"},
    "extensions.llm.completions": {"extensions.llm._providers.completions": "CompletionStream completion_reply"},
    "extensions.llm.connections": {
        "extensions.llm._providers.connections": "tls_context",
        "extensions.llm._providers.vendor": "check_url=_check_url",
    },
    "extensions.llm.counting": {"extensions.llm._agent.agent": "Counts"},
    "extensions.llm.fallback": {
        "extensions.llm": "FallbackProvider",
        "extensions.llm._providers.retries": "FallbackOptions",
    },
    "extensions.llm.judging": {"extensions.llm": "DecisionRules", "extensions.llm._agent.decisions": "Judge Verdict"},
    "extensions.llm.limits": {
        "extensions.llm._agent.agent": "DEFAULT_PROMPT_BYTES=_DEFAULT_PROMPT_BYTES",
        "extensions.llm._agent.decisions": (
            "DEFAULT_DECISIONS MAX_DECISIONS MAX_DEPTH MAX_ID_CHARS MAX_NAMES=_MAX_NAMES "
            "MAX_PAYLOAD_BYTES=_MAX_PAYLOAD_BYTES MAX_RESULT_BYTES=_MAX_RESULT_BYTES MAX_TEXT_BYTES=_MAX_TEXT_BYTES"
        ),
    },
    "extensions.llm.memory": {"extensions.llm": "MemoryWindow"},
    "extensions.llm.mistral_provider": {
        "extensions.llm": "MistralProvider",
        "extensions.llm._providers.mistral": "MistralOptions",
    },
    "extensions.llm.openai_provider": {
        "extensions.llm": "OpenAIProvider",
        "extensions.llm._providers.openai": "OpenAIOptions",
    },
    "extensions.llm.options": {"extensions.llm": "LLMAgentOptions"},
    "extensions.llm.plain_messages": {
        "extensions.llm._providers.completions": "chat_messages=parse_messages message_dicts"
    },
    "extensions.llm.recording": {
        "extensions.llm": "RecordingProvider",
        "extensions.llm._providers.recording": "RecordingMode RecordingOptions",
    },
    "extensions.llm.recording_file": {
        "extensions.llm._providers.recording": "VERSION=_VERSION Entry=_Entry difference=_difference"
    },
    "extensions.llm.retries": {
        "extensions.llm": "RetryingProvider retrying",
        "extensions.llm._providers.retries": "RetryingOptions",
    },
    "extensions.llm.scripted": {
        "extensions.llm": "ScriptedProvider",
        "extensions.llm._providers.scripted": "ScriptedCall ScriptedOptions ScriptedReply",
    },
    "extensions.llm.shapes": {
        "extensions.llm._agent.decisions": "MessageShape=_Message PoolShape=_Pool TopicShape=_Topic"
    },
    "extensions.llm.translating": {
        "extensions.llm": "provider_error",
        "extensions.llm._providers.vendor_errors": "retry_after_of",
    },
    "extensions.mcp.connection": {"extensions.mcp._connection": "MAX_BACKOFF_SEC"},
    "extensions.mcp.content": {"extensions.mcp._messages": "MAX_ERROR_LETTERS=MAX_ERROR_CHARS value_of"},
    "extensions.mcp.errors": {"extensions.mcp": "MCPServerUnavailable MCPToolError MCPToolsUnusable"},
    "extensions.mcp.lines": {"extensions.mcp._messages": "MAX_GARBAGE printable read_messages write_messages"},
    "extensions.mcp.options": {"extensions.mcp": "MCPToolsOptions"},
    "extensions.mcp.process": {"extensions.mcp._transports": "EXIT_GRACE_SEC TERM_GRACE_SEC"},
    "extensions.mcp.tools": {
        "extensions.mcp": "MCPTool MCPTools",
        "extensions.mcp._tools": (
            "MAX_DESCRIPTION_LETTERS=MAX_DESCRIPTION_CHARS MAX_NAME_LETTERS=MAX_NAME_CHARS MAX_SCHEMA_BYTES MAX_TOOLS"
        ),
    },
    "extensions.otel.attributes": {"extensions.otel._spans": "Value clean text"},
    "extensions.otel.counts": {"extensions.otel._plugin": "Fate=SpanResult"},
    "extensions.otel.environment": {"extensions.otel._resource": "positive_number"},
    "extensions.otel.metrics": {"extensions.otel._metrics": "MetricPipeline instrument_name"},
    "extensions.otel.options": {
        "extensions.otel": "OpenTelemetryOptions",
        "extensions.otel._plugin": "MAX_FLUSH_TIMEOUT_SEC",
    },
    "extensions.otel.plugin": {"extensions.otel": "OpenTelemetry"},
    "extensions.otel.resource": {"extensions.otel._resource": "resource_of scope_of_converge"},
    "extensions.otel.spans": {"extensions.otel._spans": "KINDS Conversion WaitingSpan parent_of"},
    "extensions.otel.traces": {"extensions.otel._spans": "SpanPipeline"},
    "extensions.storage.file.counters": {"extensions.storage.file._ledger": "ROOT Counters greatest number_in"},
    "extensions.storage.file.errors": {"extensions.storage.file": "StoreFolderError"},
    "extensions.storage.file.folder": {"extensions.storage.file._folder": "Folder Irregular write_all"},
    "extensions.storage.file.journal": {"extensions.storage.file._journal": "Journal JournalDamaged blank newest_in"},
    "extensions.storage.file.ledger": {
        "extensions.storage.file._ledger": "BATCH DAMAGED JOURNAL read_batch temporaries"
    },
    "extensions.storage.file.names": {
        "extensions.storage.file._folder": "SHARDS",
        "extensions.storage.file._records": "file_name has_digest identify key_of may_start_with place_of shard_of",
    },
    "extensions.storage.file.record": {
        "extensions.storage.file._records": "Record decode_record encode_record seal unseal"
    },
    "extensions.storage.file.records": {"extensions.storage.file._records": "Records"},
    "extensions.storage.file.store": {"extensions.storage.file": "FileOptions FileStore"},
    "extensions.storage.file.upkeep": {"extensions.storage.file._maintenance": "Upkeep=Maintenance"},
    "extensions.storage.sqlite.checking": {"extensions.storage.sqlite._integrity": "back_up problems"},
    "extensions.storage.sqlite.errors": {
        "extensions.storage.sqlite": "StoreFileError StoreFormatError",
        "extensions.storage.sqlite._errors": "FAILURES again_if_corrupt raise_if_unreadable translated translation",
    },
    "extensions.storage.sqlite.opening": {
        "extensions.storage.sqlite._database_files": (
            "connect make_folder open_lock_file prepare require_sound_wal sync_folder"
        ),
        "extensions.storage.sqlite._rows": "TOUCH",
        "extensions.storage.sqlite._schema": "SCHEMA SCHEMA_VERSION",
    },
    "extensions.storage.sqlite.record": {"extensions.storage.sqlite._rows": "checksum decode floor_checksum"},
    "extensions.storage.sqlite.store": {"extensions.storage.sqlite": "SQLiteOptions SQLiteStore"},
    "extensions.storage.sqlite.writer": {"extensions.storage.sqlite._rows": "floor_of newest_of"},
    "mcp_server.command": {"mcp_server._command": "mcp serve"},
    "mcp_server.serving": {"mcp_server": "server_of", "mcp_server._registry_server": "MAX_CALLS"},
    "mcp_server.stdio": {"mcp_server._stdio": "MAX_MESSAGE_BYTES serve_stdio"},
    "mcp_server.task_tools": {
        "mcp_server": "TaskTools",
        "mcp_server._task_tools": "MAX_TASK_BYTES MAX_WAIT_SEC TaskRefused",
    },
    "network.discovery": {"runtime._deprecated": "SignedDescriptor"},
    "network.discovery_lease": {
        "network._discovery.descriptor": "DEFAULT_TTL_SEC MAX_TTL_SEC check_ttl",
        "runtime._deprecated": "Lease",
    },
    "network.discovery_record": {
        "network._discovery.descriptor": "MAX_CAPABILITIES MAX_DESCRIPTOR_BYTES PURPOSE check_size",
        "runtime._deprecated": "Proof",
    },
    "network.replay_window": {"network.replay_window": "Key=_Key digest_of=_digest"},
    "network.requests": {"network.network": "MAX_REQUESTS Requests"},
    "network.stored_replay_window": {"network.replay_window": "StoredReplayWindow"},
    "network.traced": {"network._tracing": "requesting sending stamped"},
    "network.transport.mailbox": {"network.transport.base": "NotTaken", "runtime._deprecated": "Mailbox"},
    "network.transport.websocket.command": {"network.transport.websocket._command": "hub"},
    "network.transport.websocket.connecting": {"network.transport.websocket._session": "HubAddress connect"},
    "network.transport.websocket.direct": {"network.transport.websocket._connection": "Direct=DirectConnection"},
    "network.transport.websocket.errors": {
        "network.transport.websocket": (
            "CloseCode HubBusy HubRefused HubUnreachable InsecureConnection ProtocolViolation"
        )
    },
    "network.transport.websocket.gate": {"network.transport.websocket._hub_connection": "Gate"},
    "network.transport.websocket.handshake": {
        "network.transport.websocket._protocol": "NO_CERTIFICATE TRANSPORT=_TRANSPORT VERSION=_VERSION Terms"
    },
    "network.transport.websocket.hub": {"network.transport.websocket": "WebSocketHub"},
    "network.transport.websocket.limits": {"network.transport.websocket": "HubLimits"},
    "network.transport.websocket.member": {"network.transport.websocket._hub": "Member=_Member"},
    "network.transport.websocket.outbox": {"network.transport.websocket._outbox": "CONFIRM_EVERY Full"},
    "network.transport.websocket.packets": {
        "network.transport.websocket._protocol": (
            "MAX_ITEMS MAX_PACKET_BYTES PACKET_OVERHEAD Kind Lost Request decode_count decode_messages "
            "decode_request=_decoded_request encode_count encode_ids encode_lost encode_messages encode_reply "
            "encode_request kind_of"
        )
    },
    "network.transport.websocket.progress": {"network.transport.websocket._hub_connection": "MessageProgress"},
    "network.transport.websocket.protocol": {
        "network.transport.websocket._protocol": (
            "Busy ClientEvent Confirmed Gone HubEvent LostMessages Messages Ready"
        )
    },
    "network.transport.websocket.pump": {"network.transport.websocket._connection": "WRITE_LIMIT_BYTES"},
    "network.transport.websocket.router": {"network.transport.websocket._router": "Peer Router topic_key"},
    "network.transport.websocket.tls": {
        "network.transport.websocket._tls": (
            "client_context is_loopback own_certificate_hash peer_certificate_hash server_context"
        )
    },
    "network.transport.websocket.transport": {"network.transport.websocket": "WebSocketOptions WebSocketTransport"},
    "network.transport.websocket.watching": {"network.transport.websocket._command": "routes_of=_routes"},
    "observability.atomic_file": {"observability.replay": "replace_file=_replace_file"},
    "observability.http": {"_features.http.server": "MAX_CONNECTIONS MAX_REQUEST_BYTES REQUEST_TIMEOUT_SEC"},
    "observability.trace_context": {"observability.tracing": "SpanContext parse_traceparent"},
    "plugins.building": {"plugins._builder": "Call check_options options_of prepare read_table takes"},
    "plugins.checking": {"plugins": "CheckResult", "plugins._import_check": "Status check_plugins"},
    "plugins.errors": {
        "plugins": "PluginAmbiguous PluginBroken PluginError PluginIncompatible PluginOptionsError PluginUnknown",
        "plugins._errors": "join_path join_place",
    },
    "plugins.fields": {"plugins": "plugin_field", "plugins._options": "PLUGIN_KIND"},
    "plugins.hooks": {"plugins._hooks": "answering=override_of"},
    "plugins.installed": {"plugins": "PluginInfo", "plugins._installed": "Installed normalize=_normalized"},
    "plugins.kinds": {
        "plugins": "KINDS PLUGIN_API Kind",
        "core.text": "did_you_mean",
        "plugins._installed": "GROUPS as_kind",
    },
    "plugins.lifecycle": {"runtime.lifecycle": "EVENTS LISTENER_TIMEOUT_SEC Lifecycle LifecycleSpecs"},
    "plugins.loading": {"plugins._installed": "check_api load target_of=_target_of"},
    "plugins.manager": {"plugins": "PluginManager default_manager", "plugins._manager": "Override"},
    "plugins.problems": {
        "plugins._options": (
            "UNIONS=_UNIONS expected_one_of=_expected_one_of segment=_path_part type_name=_type_name "
            "unexpected=_unexpected unknown_option=_unknown_option unsupported=_unsupported"
        )
    },
    "plugins.secret": {"plugins": "Secret"},
    "plugins.specs": {"plugins": "hookimpl hookspec", "plugins._hooks": "PROJECT DriverSpecs hook_name"},
    "plugins.structure": {"plugins._options": "structure"},
    "policy.ballots": {"policy._votes": "Option Tally Votes check_option leaders option_key strict_majority tally"},
    "policy.decide": {
        "policy.admission": "admits",
        "policy.governance": "Verdict verdict=decide",
        "policy.trust": "is_trusted",
        "runtime._deprecated": "settles",
    },
    "policy.options": {"policy._common": "NoOptions check_agent_id is_amount"},
    "policy.rates": {"policy.limits": "BudgetMeter=_BudgetMeter Limit Meter RateMeter=_RateMeter"},
    "policy.scrypt": {"policy._scrypt": "MAX_TOKEN_BYTES check_verifier make_verifier verifies"},
    "policy.shared_limits": {"policy.limits": "SharedLimiter"},
    "policy.standing": {"policy._trust_scores": "HALF_LIFE_SEC MAX_WEIGHT Standing check_half_life check_trust"},
    "policy.token_options": {"policy.admission": "TokenOptions"},
    "policy.unrestored": {"policy.admission": "UnrestoredAdmission", "policy.governance": "UnrestoredGovernance"},
    "runtime.agent_tools": {"runtime._agent.agent_tools": "AgentTools"},
    "runtime.application": {"application.application": "Application OnProgress Watch check"},
    "runtime.approving": {"_features.approvals.gate": "ApprovalGate"},
    "runtime.calls": {
        "core._user_code": (
            "GRACE_SEC backoff contained=as_exception described=describe settled=call_user_code undo_cancel "
            "within=call_with_timeout"
        )
    },
    "runtime.child": {"_features.supervisor.child": "EXIT_CONFIG EXIT_TERMINATED"},
    "runtime.config": {
        "application.config": (
            "AgentConfig ApprovalsConfig Config HttpConfig PluginsConfig PoolConfig RunConfig load_config"
        )
    },
    "runtime.decision_trace": {"runtime._agent.tracing": "MoveTrace carrying_out=trace_tool_call"},
    "runtime.endpoint": {"_features.supervisor.reports": "merged=merge_reports"},
    "runtime.errors": {"core.errors": "CallFailed"},
    "runtime.executor_options": {"runtime.executor": "ProcessExecutorOptions StandardExecutorOptions"},
    "runtime.handlers": {"runtime._agent.protocol_handlers": "MoveHandlers=ProtocolHandlers"},
    "runtime.inbox": {"runtime.loop": "Inbox", "runtime._inbox": "DEFAULT_INBOX_SIZE"},
    "runtime.keys": {"application._keys": "Member members"},
    "runtime.life": {"runtime.loop": "STOP_TIMEOUT_SEC"},
    "runtime.limiting": {"application.application": "limits_of", "runtime.limits": "LIMITED DecisionLimits"},
    "runtime.log_hooks": {"application._log_hooks": "LogHooks"},
    "runtime.observing": {"application._health": "MAX_NAMED Health Report"},
    "runtime.parking": {
        "runtime.dead_letters": "DEFAULT_MAX_PARKED=DEFAULT_MAX_DEAD_LETTERS",
        "runtime._deprecated": "ParkedMessage Parking",
    },
    "runtime.process_executor": {"_features.processes.executor": "ProcessExecutor"},
    "runtime.reports": {"_features.supervisor.reports": "Reporter=ReportClient"},
    "runtime.retries": {"runtime._inbox": "MAX_FAILURES MAX_WAITING Attempt=DeliveryAttempt"},
    "runtime.supervisor": {"_features.supervisor.supervisor": "OnOutput"},
    "runtime.threads": {"core._user_code": "in_own_thread=call_in_thread", "runtime._deprecated": "StoreThread"},
    "runtime.together": {"application.application": "alike=_start_groups"},
    "runtime.tools.calls": {"runtime.executor": "DEFAULT_TOOL_TIMEOUT_SEC", "runtime._tools.calls": "ToolCalls"},
    "runtime.tools.frames": {"_features.processes.frames": "HEADER_BYTES MAX_FRAME_BYTES FrameError receive"},
    "runtime.tools.guard": {"_features.processes.guard": "main"},
    "runtime.tools.limits": {"runtime.executor": "ToolLimits", "runtime._tools.limits": "MAX_RESULT_BYTES"},
    "runtime.tools.linux": {
        "_features.processes.reaper": "adopt_orphans children_of_mine=child_processes die_with_parent",
        "runtime._tools.reference": "can_isolate",
    },
    "runtime.tools.pool": {"_features.processes.pool": "DEFAULT_WORKERS IDLE_SEC"},
    "runtime.tools.process": {"_features.processes.pool": "LOAD_TIMEOUT_SEC"},
    "runtime.tools.sources": {"application._plugins": "CLOSE_TIMEOUT_SEC OPEN_TIMEOUT_SEC"},
    "runtime.turn_trace": {"runtime._agent.tracing": "Turn=_TracedIteration TurnTrace"},
    "runtime.upkeep": {"core._user_code": "FailureStreak"},
    "testing.executor.fixtures": {
        "testing.executor": "MakeExecutor",
        "testing.executor._contract": "ExecutorFixtures Shout on_a_bench=with_bench",
    },
    "testing.executor.toolbox": {"testing._toolbox": "add add_async exits key raises sleeps toolbox"},
    "testing.llm.asking": {"testing.llm._contract": "question whole=get_reply"},
    "testing.llm.contract": {"testing.llm": "LLMProviderContract"},
    "testing.llm.fixtures": {
        "testing.llm": "Answer Failure FunctionCall Vendor",
        "testing.llm._contract": "FailureKind ProviderFixtures Subject",
    },
    "testing.store.children": {"testing._children": "Call Child Children"},
    "testing.store.fixtures": {
        "testing.store._contract": "StoreFixtures in_threads switching_often=frequent_thread_switches version_of"
    },
    "testing.store.model": {"testing.store._model": "KEYS VALUES run_random_histories"},
    "testing.store.replica": {"testing._replica": "Replica"},
    "testing.store.worker": {
        "testing.store._worker": (
            "TASKS increment main open_first overwrite serve take use_after_fork write_and_delete write_and_follow "
            "write_much write_until_killed"
        )
    },
    "testing.tool.calling": {"testing.tool._contract": "Caller calling places=isolation_modes"},
    "testing.tool.contract": {"testing.tool": "ToolContract"},
    "testing.tool.fixtures": {"testing.tool": "Example", "testing.tool._contract": "ANY ToolFixtures"},
    "testing.transport.fixtures": {
        "testing.transport": "Medium OpenMedium Party",
        "testing.transport._contract": "Agents TransportFixtures with_agents",
    },
    "testing.transport.worker": {"testing.transport._worker": "echo hold main say send told_to_stop"},
}
"""Old module → present module → the names that went there, as `old=new` where they were renamed."""
