"""Which configuration `converge work` uses, and what it cannot apply of it.

It ignores `processes`, `[http]`, `[[agents]]` and the rules for tools, and uses the store in place of the transport
`local`. `[limits]` counts for each agent, and a pool's limits for all together. No rule applies when `converge work`
itself gives a task back, because the client is idle or paths overlap.
"""

import os
from pathlib import Path
from typing import Final

from attrs import evolve

from converge.application import NamedStore, find_config
from converge.application.config import Config, HttpConfig, RunConfig, load_config
from converge.runtime.errors import ConfigError
lazy from converge.policy.limits import Limits

_DECISIONS: Final = {"next_task": "ClaimTask", "report": "ReportTask", "tell": "SendMessage", "vote": "Vote"}


def config_for(named: NamedStore) -> Config:
    """Return the config file that names the store, or else the project's, with this store."""
    if named.config is not None:
        return named.config
    file = find_config()
    config = load_config(file or os.devnull, [named.setting])  # the environment applies without a file, too
    return evolve(config, file=file or Path("converge.toml").absolute())


def state_folder(named: NamedStore, config: Config) -> Path:
    """Return the folder for keys. By default it is beside the store's file, so that all clones share the names."""
    if named.config is not None or config.run.state != RunConfig().state:
        return config.state / "work"
    return (named.path or Path()).parent / ".converge" / "work"


def check_enforceable(config: Config, pool_id: str) -> None:
    """Raise `ConfigError` for a rule that treats a call of the client as a tool call, and so would never match."""
    for name, decision in _DECISIONS.items():
        problem = f"`converge work` cannot enforce this: its {name} is the decision {decision}, not a tool call"
        if f"InvokeTool:{name}" in config.approvals.needed_for and decision not in config.approvals.needed_for:
            raise ConfigError(config.place(f"[approvals] needed_for InvokeTool:{name}"), f'{problem}; add "{decision}"')
        for location, limits in _limits(config, pool_id).items():
            if name in limits.tools:
                hint = "limit claims, messages or decisions, or move this limit to an [[agents]] entry"
                raise ConfigError(config.place(f"{location} tools.{name}"), f"{problem}; {hint}")


def describe_unused(config: Config, pool_id: str) -> str:
    """Return a warning that names the settings without an effect on coding agents; empty if there are none."""
    run = config.run
    of_run = {
        "[run] app": run.app,
        "[run] processes": run.processes > 1,
        "[run] until": run.until,
        "[run] only": run.only,
        "[run] global_user_ids": run.global_user_ids,
        "[run] dashboard": run.dashboard,
        "[run] grace_sec": run.grace_sec is not None,
        "[run.task_processes]": run.task_processes != RunConfig().task_processes,
        "[http]": config.http != HttpConfig(),
        "[[agents]]": config.agents or config.agents_elsewhere,
        '[transport] use = "local"': config.transport and config.transport["use"] == "local",
    }
    options = run.executor if isinstance(run.executor, dict) else {}
    of_tools = [f"[run] executor {key}" for key in options if key.startswith("tool_") or key == "max_result_bytes"]
    of_tools += [f"[approvals] {rule}" for rule in config.approvals.needed_for if rule.startswith("InvokeTool")]
    for location, limits in _limits(config, pool_id).items():
        of_tools += [f"{location} {name}" for name in limits.by_name() if name.startswith("tool")]
    reasons = {
        "they describe `converge run`": [location for location, is_set in of_run.items() if is_set],
        "coding agents get no tools from Converge, and their client controls its own": of_tools,
    }
    parts = [
        f"not applied, because {reason}: {', '.join(locations)}" for reason, locations in reasons.items() if locations
    ]
    return f"{config.file.name}: {'; '.join(parts)}" if parts else ""


def _limits(config: Config, pool_id: str) -> dict[str, Limits]:
    of_pool = {
        f"[[pools]] {pool.id} limits": pool.limits for pool in config.pools if pool.id == pool_id and pool.limits
    }
    return {"[limits]": config.limits, **of_pool}
