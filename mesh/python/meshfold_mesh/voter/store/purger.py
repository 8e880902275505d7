"""Removes the messages below the floors of routes from the stream, in a task beside the ledger.

The server blocks all writers while it purges. For a filter with a wildcard it reads every block that has a
matching message, also beyond the floor, so the filters are the exact subjects of `RouteUsage.subjects`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.problems import Problems
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.voter.store.stream import StoreStream
from meshfold_mesh.voter.store.usage import RouteUsage

__all__ = ("Purger",)

#: The timeout of a purge in seconds. It is long, because a retry adds to the work of a slow server.
PURGE_S: Final = 30.0
#: Seconds after a failure. The interval doubles.
RETRY_S_MIN: Final = 1.0
RETRY_S_MAX: Final = 30.0
PROBLEM: Final = "expiry"


class Purger:
    """The pending purges of one ledger. One request is in flight at a time.

    :param name: that of the stream
    :param on_purged: called with the address of a route whose usage has changed
    """

    def __init__(
        self, subjects: Subjects, stream: StoreStream, name: str, on_purged: Callable[[str], None]
    ) -> None:
        self._subjects = subjects
        self._stream = stream
        self._name = name
        self._on_purged = on_purged
        #: by address: the usage, and its floor in the control log
        self._floors: dict[str, tuple[RouteUsage, int]] = {}
        self._due: dict[str, None] = {}
        self._added = asyncio.Event()
        self._purging = asyncio.Lock()

    def add(self, address: str, usage: RouteUsage, saved_floor_seq: int) -> None:
        """Schedule the removal of the messages below a floor that the control log has."""
        if usage.subjects_below(saved_floor_seq):
            self._floors[address] = usage, saved_floor_seq
            self._due[address] = None
            self._added.set()

    def forget(self, address: str) -> None:
        """Stop purging a route that was removed."""
        self._floors.pop(address, None)

    def stop(self) -> None:
        """Send no further request, because the next generation may use the same sequence numbers."""
        self._floors.clear()

    async def purge(self, address: str) -> None:
        """Complete the scheduled removal for a route. Raises the same errors as `StoreStream`."""
        if (scheduled := self._floors.get(address)) is None:
            return
        usage, floor_seq = scheduled
        async with self._purging:
            for prefix in usage.subjects_below(floor_seq):
                if address not in self._floors:
                    return
                subject = f"{self._subjects.root}.{prefix}.{address}"
                await self._stream.purge(self._name, subject, floor_seq, PURGE_S)
                usage.record_purge(prefix, floor_seq)
            if address in self._floors:
                self._on_purged(address)
            if self._floors.get(address) is scheduled:
                del self._floors[address]

    async def run(self, problems: Problems) -> None:
        """Purge the scheduled routes in turn, until cancelled."""
        retry_s = RETRY_S_MIN
        try:
            while True:
                if not self._due:
                    self._added.clear()
                    await self._added.wait()
                address = next(iter(self._due))
                del self._due[address]
                try:
                    await self.purge(address)
                except MeshfoldError as error:
                    problems.report(PROBLEM, f"expired events are not removed yet: {error}")
                    await asyncio.sleep(retry_s)
                    retry_s = min(2 * retry_s, RETRY_S_MAX)
                else:
                    problems.clear(PROBLEM)
                    retry_s = RETRY_S_MIN
                finally:
                    if address in self._floors:
                        self._due[address] = None
        finally:
            problems.clear(PROBLEM, stopped=True)
