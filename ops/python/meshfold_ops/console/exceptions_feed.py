"""The feed of exceptions from all nodes.

A node is queried only when the counters in its report show new exceptions.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Sequence
from typing import Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import GrantDenied, MeshfoldError
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.node_queries import EXCEPTIONS, ExceptionRow
from meshfold_ops.console.poller import SLOW_S, MeshPoller

__all__ = ("exceptions_feed",)

CONCURRENT_QUERIES: Final = 8


class _NodeExceptions(Record, frozen=True):
    #: the counters of the report that this response belongs to; empty if the query must be retried
    counted: tuple[object, ...]
    at: float
    rows: Sequence[ExceptionRow] = ()
    error: str = ""
    #: whether access was denied. The query is not retried, because that would only fill the audit log
    withheld: bool = False


async def exceptions_feed(node: Node, poller: MeshPoller) -> AsyncGenerator[dict[str, Record | float]]:
    """Yield the part `node/NAME` for each node with exceptions, and in `unasked` how many more there are."""
    known: dict[str, _NodeExceptions] = {}

    async def fetch(name: str, counted: tuple[object, ...]) -> None:
        at = time.monotonic()
        try:
            known[name] = _NodeExceptions(
                counted, at, (await node.admin.query(EXCEPTIONS, NOTHING, node=name)).exceptions
            )
        except GrantDenied:
            known[name] = _NodeExceptions(counted, at, withheld=True)
        except MeshfoldError as error:
            known[name] = _NodeExceptions((), at, error=poller.describe(error))

    while True:
        counters = {
            name: (report.incarnation, report.exceptions, report.failures)
            for name, report in poller.reports().items()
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
        await all_of(fetch(name, counters[name]) for name in due[:CONCURRENT_QUERIES])
        yield {
            **{f"node/{name}": part for name, part in known.items()},
            "unasked": len(counters) - len(known),
        }
        await asyncio.sleep(SLOW_S)
