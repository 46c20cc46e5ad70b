"""The options of the executor "dask", and the checks that need nothing but their values."""

import math
from collections.abc import Mapping
from typing import Literal

from attrs import field, fields, frozen, validators
from distributed.comm.addressing import get_address_host_port

from converge.runtime.executor import DEFAULT_TOOL_TIMEOUT_SEC, StandardExecutorOptions

_RESOURCES_EXAMPLE = "write a table for each tool, such as resources = { embed = { GPU = 1 } }"


@frozen(kw_only=True)
class DaskExecutorOptions:
    """`executor = { use = "dask", … }`: the scheduler's `address`, and the Dask `resources` that each tool needs.

    The other options are those of the executor "standard". `tool_limits` is refused, because a tool has no process of
    its own on a Dask worker. `tool_isolation` is "auto" or "process".
    """

    address: str = field()
    resources: Mapping[str, Mapping[str, float]] = field(factory=dict)
    tool_timeout_sec: float | None = field(default=DEFAULT_TOOL_TIMEOUT_SEC)
    tool_allowlist: list[str] | None = None
    max_result_bytes: int = field(
        default=fields(StandardExecutorOptions).max_result_bytes.default, validator=validators.ge(1)
    )
    tool_isolation: Literal["auto", "process"] = field(default="auto")
    tool_limits: object = field(default=None)  # as an unknown option, it would be taken for a typo

    @address.validator
    def _check_address(self, _: object, address: object) -> None:
        # Without an address, Dask's client would start a cluster of its own.
        if not _is_address(address):
            raise ValueError(
                f'{address!r} is not the address of a Dask scheduler; write "tcp://HOST:PORT" or "tls://HOST:PORT"'
            )

    @resources.validator
    def _check_resources(self, _: object, resources: object) -> None:
        if not isinstance(resources, Mapping):
            raise TypeError(f"resources is {resources!r}; {_RESOURCES_EXAMPLE}")
        for tool, needed in resources.items():
            if not isinstance(needed, Mapping):
                raise TypeError(f"the tool {tool!r} has the resources {needed!r}; {_RESOURCES_EXAMPLE}")
            for resource, amount in needed.items():
                if not _is_positive_number(amount):
                    raise ValueError(f"the tool {tool!r} needs {amount!r} of {resource!r}; write a number above 0")

    @tool_timeout_sec.validator
    def _check_timeout(self, _: object, seconds: object) -> None:
        if seconds not in (None, math.inf):
            if not _is_positive_number(seconds):
                raise ValueError(f"tool_timeout_sec is {seconds!r}; write a number of seconds above 0")
        elif self.tool_isolation != "process":
            raise ValueError(
                "without a timeout, tools would run in threads of the worker, and not on the cluster; set "
                'tool_timeout_sec to a long time, such as 86400, or add tool_isolation = "process"'
            )

    @tool_isolation.validator
    def _check_isolation(self, _: object, isolation: object) -> None:
        if isolation not in ("auto", "process"):
            raise ValueError(
                f'with tool_isolation = {isolation!r}, no tool would run on the cluster; write "auto" or "process"'
            )

    @tool_limits.validator
    def _refuse_limits(self, _: object, limits: object) -> None:
        if limits is not None:
            raise ValueError(
                "tool_limits cannot apply on a Dask worker; remove it, and use `dask worker --memory-limit`"
            )


def _is_address(address: object) -> bool:
    if not isinstance(address, str):
        return False
    try:
        host, port = get_address_host_port(address)
    except ValueError:
        return False
    return bool(host) and 0 < port < 2**16


def _is_positive_number(value: object) -> bool:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    return 0 < value < math.inf
