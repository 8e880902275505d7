"""Decides by event time which results are tainted as recomputed, or as based on partial state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_native import taint_batch

__all__ = ("ResultMarks",)


class ResultMarks(msgspec.Struct, array_like=True):
    """Event times by the address of each output. They are saved with the checkpoint."""

    #: The time of the newest result.
    newest: dict[str, int] = {}
    #: Results up to this time are recomputed. A timer or an actor can emit them after the replay has ended.
    recomputed: dict[str, int] = {}
    #: Results up to this time depend on events that were missing when the state was rebuilt.
    partial: dict[str, int] = {}

    def add_gap(self, until_ns: int, lookbacks: Mapping[str, int]) -> None:
        """Record that the state lacks events up to this time, unless it is 0."""
        for address, lookback_ns in lookbacks.items() if until_ns else ():
            end_ns = min(END_OF_TIME_NS, until_ns + lookback_ns)
            self.partial[address] = max(end_ns, self.partial.get(address, 0))

    def add_inputs(self, events: Sequence[Event[Any]]) -> None:
        """Record new input events. Results from their time on may be new, even if the events are late."""
        if self.recomputed and events:
            before_ns = max(-END_OF_TIME_NS, min(event.time for event in events) - 1)
            self.recomputed = {address: min(ns, before_ns) for address, ns in self.recomputed.items()}

    def add_result(self, address: str, time_ns: int) -> None:
        """Record the time of a result."""
        self.newest[address] = max(time_ns, self.newest.get(address, time_ns))

    def tainted(self, output: OutputBatch) -> OutputBatch:
        """Return a batch with the taints that its results need."""
        for taint, times in ((Taint.STATE_RECOMPUTED, self.recomputed), (Taint.STATE_PARTIAL, self.partial)):
            if (until_ns := times.get(output.address)) is not None:
                output = msgspec.structs.replace(output, meta=taint_batch(output.meta, [taint], until_ns))
        return output
