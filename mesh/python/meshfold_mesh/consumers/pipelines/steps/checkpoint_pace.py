"""Decides how long a pipeline may postpone a checkpoint for which no output is waiting.

The inputs can be read again, so such a checkpoint only shortens the recovery after a crash. The more it
writes, the less often it is taken. It is taken sooner if a producer waits for `until="processed"`. This
module also sends the acknowledgements to the producers.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from meshfold_core.concurrency.tasks import first_of
from meshfold_core.model.route import Route
from meshfold_mesh.durable import DurableLog, ReaderOffset
from meshfold_mesh.durable.subscriptions.acknowledger import Acknowledger

__all__ = ("QUIET_S_MIN", "CheckpointPace")

#: The range of the interval, in seconds.
QUIET_S_MIN: Final = 1.0
QUIET_S_MAX: Final = 90.0
#: Within that range, the interval is chosen so that these checkpoints write this many bytes per second.
BYTES_PER_S: Final = 1024


class CheckpointPace:
    """The checkpoint interval of one run.

    :param routes: the inputs whose producers get acknowledgements
    :param offset: returns the events that are done
    :param request_checkpoint: called when a producer waits
    :param linger_s: the minimum interval, because a checkpoint also ends the `linger` of the outputs
    """

    def __init__(
        self,
        log: DurableLog,
        routes: Sequence[Route[Any]],
        offset: Callable[[], ReaderOffset],
        request_checkpoint: Callable[[], object],
        linger_s: float,
    ) -> None:
        self._offset = offset
        self._saved = [Acknowledger(log, route) for route in routes]
        self._unsaved = [Acknowledger(log, route, on_awaited=request_checkpoint) for route in routes]
        self._is_postponed = asyncio.Event()
        #: the current interval, in seconds
        self.quiet_s = max(QUIET_S_MIN, linger_s)
        self._least_s = self.quiet_s

    def postpone(self) -> float:
        """Record that there is unsaved progress. Return the seconds until a checkpoint is due."""
        if self.quiet_s > QUIET_S_MIN:
            self._is_postponed.set()
        return self.quiet_s

    def committed(self, offset: ReaderOffset | None, changed_bytes: int | None) -> None:
        """Record that a checkpoint was stored.

        :param changed_bytes: how much state it wrote, or None if that does not predict the next checkpoint
        """
        if changed_bytes is not None:
            self.quiet_s = max(min(changed_bytes / BYTES_PER_S, QUIET_S_MAX), self._least_s)
        if offset is not None:
            for acknowledger in self._saved:
                acknowledger.saved(offset)

    async def run(self) -> None:
        """Send acknowledgements to the producers until cancelled."""
        await first_of(
            self._query_producers(), *(acknowledger.run() for acknowledger in (*self._saved, *self._unsaved))
        )

    async def _query_producers(self) -> None:
        while True:
            await self._is_postponed.wait()
            await asyncio.sleep(QUIET_S_MIN)
            self._is_postponed.clear()
            for acknowledger in self._unsaved:
                acknowledger.saved(self._offset())
