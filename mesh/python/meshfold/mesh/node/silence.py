"""`silent_for` in the pipelines of a node: a node that is away, cut off or behind must not take that for the silence of others.

On durable inputs, each value sets a timer for its key, counted from its arrival. The timers follow a watermark: the **read time**, before
which the readers of the inputs have taken all that was stored. `tell_read_time` publishes it on a route that stays in the process.

Invariant: while a reader hears nothing from the broker or has a backlog, the read time stands still, and no key is reported.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from meshfold.core import Graph, KeyState, Pipeline, Route, Schema, SystemClock, route
from meshfold.core.durations import Duration, positive_ns
from meshfold.core.errors import WouldBlock
from meshfold.core.operators.key_state import Process
from meshfold.core.operators.stage import Port, Stage, computed

__all__ = ("NodePipeline", "has_history", "is_read_time", "tell_read_time")

T = TypeVar("T")

#: Seconds between two looks at the readers.
LOOK_S: Final = 0.25
#: A longer step of the read time, in seconds, is an outage.
OUTAGE_S: Final = 3.0
#: Seconds that producers get after an outage to send what they have kept, because they may have had it, too.
SETTLE_S: Final = 5.0
_OWNER: Final = "pipelines"
_FAMILY: Final = "read-time"


def has_history(given: Route[Any]) -> bool:
    """Return whether all events of a route are stored."""
    return given.has_history


def is_read_time(given: Route[Any]) -> bool:
    """Return whether a route is one for the read time of a pipeline."""
    return (given.addr.layer, given.addr.owner, given.addr.family) == ("internal", _OWNER, _FAMILY)


class NodePipeline(Pipeline[T]):
    """The pipeline of `Node.pipe`."""

    def silent_for(self, duration: Duration) -> Pipeline[T]:
        """See `Pipeline.silent_for`."""
        inputs = (self._source, *(port.route for stage in self._stages for port in stage.ports))
        stored = sorted(given.address for given in inputs if has_history(given))
        if not stored:
            return super().silent_for(duration)
        name = hashlib.sha256(" ".join(stored).encode()).hexdigest()[:16]
        read_time = route(_OWNER, _FAMILY, name, schema=Schema.of(int), layer="internal")
        timers = _Timers(partial(_hold, positive_ns(duration, "silent_for")), None, _report, None)
        # The first stage makes a pair of each value, which tells it from the read times that enter at the second.
        return self.stage(
            Stage("with_key"),
            Stage("with_key", ports=(Port(0, read_time),)),
            computed("spread", timers, "silent_for"),
            Stage("key_results"),
        )


class _Timers(Process):
    """A `Process` whose values have the time of their arrival, and whose watermark is the read time."""

    def __call__(
        self, key: str | None, value: Any, time: int | None = None, watermark: int | None = None
    ) -> tuple[int | None, Any]:
        if isinstance(value, int):
            return super().__call__(None, None, None, value)
        return super().__call__(key, value[1], SystemClock.wall_ns(), None)


def _hold(duration_ns: int, state: KeyState[Any], value: object) -> None:
    state.value = value
    state.cancel_timer()
    state.set_timer(state.time + duration_ns)


def _report(state: KeyState[Any]) -> Iterator[Any]:
    yield state.value
    state.clear()


async def tell_read_time(
    graph: Graph, routes: Sequence[Route[int]], readers: Callable[[], Sequence[object]]
) -> None:
    """Publish the read time of some readers on the routes, until cancelled. Only readers of all stored events count."""
    told_ns: int | None = None
    while True:
        await asyncio.sleep(LOOK_S)
        read_ns = _read_time_ns(readers())
        if read_ns is not None and told_ns is not None and read_ns - told_ns > OUTAGE_S * 1e9:
            await asyncio.sleep(SETTLE_S)
            read_ns = _read_time_ns(readers())
        if read_ns is not None:
            told_ns = read_ns
            for read_time in routes:
                with contextlib.suppress(WouldBlock):
                    graph.try_publish(read_time, read_ns)


def _read_time_ns(readers: Sequence[object]) -> int | None:
    from meshfold.mesh.store.cursor_read import CursorRead

    now_s = asyncio.get_running_loop().time()
    behind_s = 0.0
    for reader in readers:
        if isinstance(reader, CursorRead):
            if reader.read_until_s is None:
                return None
            behind_s = max(behind_s, now_s - reader.read_until_s)
    return SystemClock.wall_ns() - round(behind_s * 1e9)
