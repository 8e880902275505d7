"""The **read time** of a pipeline: the time up to which it has read everything stored on its inputs.

`silent_after` bases its timers on the read time, so that a node which is stopped, offline or lagging does not
report other nodes as silent.

Invariant: the read time does not advance while a reader has a backlog or receives nothing from the broker.
"""

import asyncio
import hashlib
from collections.abc import Callable, Iterable
from typing import Any, Final

from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.route import Route, route
from meshfold_core.schema import Schema

__all__ = ("is_read_time", "publish_read_time", "read_time_route")

#: Seconds between two updates.
UPDATE_S: Final = 0.25
#: A jump of the read time by more than this many seconds indicates an outage.
OUTAGE_S: Final = 3.0
#: Seconds that producers get after an outage to send their backlog, because they may have been affected too.
SETTLE_S: Final = 5.0

_OWNER: Final = "pipelines"
_FAMILY: Final = "read-time"


def read_time_route(inputs: Iterable[Route[Any]]) -> Route[int]:
    """Return the route with the read time of some durable inputs. It stays in the graph of the pipeline."""
    name = hashlib.sha256(" ".join(sorted(given.address for given in inputs)).encode()).hexdigest()[:16]
    return route(_OWNER, _FAMILY, name, schema=Schema.of(int), layer="internal")


def is_read_time(given: Route[Any]) -> bool:
    """Return whether a route is from `read_time_route`."""
    return (given.addr.layer, given.addr.owner, given.addr.family) == ("internal", _OWNER, _FAMILY)


async def publish_read_time(tell: Callable[[int], object], read_until_s: Callable[[], float | None]) -> None:
    """Call a function with the read time, in ns since 1970, until cancelled.

    :param read_until_s: returns it by the clock of the event loop, or None until the reader has caught up
    """

    def read_time_ns() -> int | None:
        until_s = read_until_s()
        if until_s is None:
            return None
        return SystemClock.wall_ns() - round(max(0.0, asyncio.get_running_loop().time() - until_s) * 1e9)

    told_ns: int | None = None
    while True:
        await asyncio.sleep(UPDATE_S)
        read_ns = read_time_ns()
        if read_ns is not None and told_ns is not None and read_ns - told_ns > OUTAGE_S * 1e9:
            await asyncio.sleep(SETTLE_S)
            read_ns = read_time_ns()
        if read_ns is not None:
            told_ns = read_ns
            tell(read_ns)
