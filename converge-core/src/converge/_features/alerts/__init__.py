"""`[alerts]`: telling people of each need, and of its end.

- `options` is the config table, and `receivers` are its webhook and the functions of `App.on_need`.
- `service` runs in each worker process, and `turn` chooses the one that acts.
- `told` decides which notices a receiver is owed, and `sender` stores and sends them.
- `needs` has the needs that follow from the table, and `trying` is `converge alerts test`.

A notice is no task: it has to arrive when the queue is paused or stuck. Hooks: records, a service, needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from converge._features.alerts.options import Options
from converge.plugins import Feature, RecordKind

if TYPE_CHECKING:
    from collections.abc import Iterable
    from contextlib import AbstractAsyncContextManager

    from converge.application._services import RunContext
    from converge.inspection import Need, StoreView


def _serve(run: RunContext, options: Options) -> AbstractAsyncContextManager[None]:
    from converge._features.alerts.service import serve  # every run imports this module

    return serve(run, options)


def _needs(view: StoreView) -> Iterable[Need]:
    from converge._features.alerts.needs import own_needs  # as above

    return own_needs(view)


feature = Feature(
    records=[
        RecordKind("alert:", "converge._features.alerts.told:Told"),
        RecordKind("alert-turn:", "converge._features.alerts.turn:TurnRecord"),
    ],
    service=_serve,
    options=Options,
    needs=_needs,
)
