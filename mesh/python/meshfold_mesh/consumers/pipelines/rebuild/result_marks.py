"""Decides by event time which results are tainted as recomputed or as duplicated."""

from collections.abc import Sequence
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
    #: When the task has resumed after lost checkpoints, or 0. Those may have had any result up to this time.
    repeated_ns: int = 0

    def add_inputs(self, events: Sequence[Event[Any]]) -> None:
        """Record new input events. Results from their time on may be new, even if the events are late."""
        if self.recomputed and events:
            before_ns = max(-END_OF_TIME_NS, min(event.time for event in events) - 1)
            self.recomputed = {address: min(ns, before_ns) for address, ns in self.recomputed.items()}

    def add_result(self, address: str, time_ns: int) -> None:
        """Record the time of a result."""
        self.newest[address] = max(time_ns, self.newest.get(address, time_ns))

    def tainted(self, output: OutputBatch) -> OutputBatch:
        """Return a batch in which the recomputed and the repeated results are tainted."""
        if self.repeated_ns:
            # Their ids are new, so they would count twice. Sinks and exports show only the second taint.
            meta = taint_batch(
                output.meta, [Taint.DELIVERY_DUPLICATED, Taint.STATE_PARTIAL], self.repeated_ns
            )
            output = msgspec.structs.replace(output, meta=meta)
        if (until_ns := self.recomputed.get(output.address)) is None:
            return output
        return msgspec.structs.replace(
            output, meta=taint_batch(output.meta, [Taint.STATE_RECOMPUTED], until_ns)
        )
