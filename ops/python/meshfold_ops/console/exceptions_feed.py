"""The exceptions of all nodes. A node is asked for them only when its report counts new ones."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Sequence
from typing import Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import GrantDenied, MeshfoldError
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.node_queries import EXCEPTIONS, ExceptionRow
from meshfold_ops.console.survey import SLOW_S, Survey

__all__ = ("exceptions_feed",)

ASKED_AT_ONCE: Final = 8


class _OfNode(Record, frozen=True):
    #: the counters of the report that the answer belongs to. Empty if the node has to be asked again
    counted: tuple[object, ...]
    at: float
    rows: Sequence[ExceptionRow] = ()
    error: str = ""
    #: whether the user may not see them. Asking again would only fill the node's audit log
    withheld: bool = False


async def exceptions_feed(node: Node, survey: Survey) -> AsyncGenerator[dict[str, Record | float]]:
    """Yield the part `node/NAME` for each node with exceptions, and in `unasked` how many more there are."""
    known: dict[str, _OfNode] = {}

    async def ask(name: str, counted: tuple[object, ...]) -> None:
        at = time.monotonic()
        try:
            known[name] = _OfNode(
                counted, at, (await node.admin.query(EXCEPTIONS, NOTHING, node=name)).exceptions
            )
        except GrantDenied:
            known[name] = _OfNode(counted, at, withheld=True)
        except MeshfoldError as error:
            known[name] = _OfNode((), at, error=str(error))

    while True:
        counters = {
            name: (report.incarnation, report.exceptions, report.failures)
            for name, report in survey.reports().items()
            if report.exceptions or report.failures
        }
        known = {name: part for name, part in known.items() if name in counters}
        changed = [
            name for name, part in known.items() if part.counted != counters[name] and not part.withheld
        ]
        due = [
            *(name for name in counters if name not in known),
            *sorted(changed, key=lambda name: known[name].at),
        ]
        await all_of(ask(name, counters[name]) for name in due[:ASKED_AT_ONCE])
        yield {
            **{f"node/{name}": part for name, part in known.items()},
            "unasked": len(counters) - len(known),
        }
        await asyncio.sleep(SLOW_S)
