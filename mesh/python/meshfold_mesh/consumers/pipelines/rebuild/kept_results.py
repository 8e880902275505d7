"""`KeptResults`: what a rewind publishes for the time from which some of its input has expired.

The results of that time are not superseded. A window is published only if its output has no result for it,
as after a backfill. One that has a result, and has dropped late events, is reported instead.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from meshfold_core.errors import GrantDenied
from meshfold_core.graph import Graph
from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.record_codec import NEWEST_LEVEL, VersionedCodec
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.gap_records import GapRecords
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.durable.earlier_runs import QUERY_S
from meshfold_mesh.durable.history.stored_windows import StoredWindows, span_of
from meshfold_mesh.protocol.supersessions import ALL_TIMES, NEVER
from meshfold_native import StageInfo, batch_events, runs_since

__all__ = ("KeptResults",)

_PART: Final = "kept results"

_log = get_logger("meshfold.mesh")


class _Saved(msgspec.Struct, array_like=True):
    #: The time that the rewind was asked for, and that from which it supersedes results.
    since_ns: int = NEVER
    until_ns: int = ALL_TIMES
    #: The addresses of the outputs that may still get windows from before `until_ns`, also after the replay.
    outputs: list[str] = []
    #: The first and last times of the late events in between.
    late: list[tuple[int, int]] = []
    #: The earliest time of the recomputed inputs that the task has skipped. They may be such windows.
    skipped_ns: int = NEVER


_RECORD: Final = VersionedCodec("pipeline.kept_results", _Saved, since=4)


async def _load(context: RunContext, route: Route[Any], stored: StoredWindows) -> StoredWindows:
    if route.has_history and not route.local:
        try:
            await stored.load(context.durable.scanner(route, QUERY_S))
        except GrantDenied as error:
            _log.warning("a rewind cannot tell which windows have a result on %s: %s", route.text, error)
        else:
            return stored
    stored.add_unknown(NEVER)
    return stored


class KeptResults:
    """The state of one run.

    :param rewind: the rewind that it replays
    """

    def __init__(
        self,
        outputs: Sequence[Route[Any]],
        saved: Mapping[str, bytes],
        records: GapRecords,
        rewind: Rewind | None,
    ) -> None:
        self._outputs = {route.address: route for route in outputs}
        self._records = records
        self._is_replay = rewind is not None
        own = _RECORD.decode(saved[_PART]) if _PART in saved else _Saved()
        if not own.outputs or (rewind is not None and rewind.since_ns != own.until_ns):
            own = _Saved(skipped_ns=own.skipped_ns)
        #: A run that begins a rewind saves another one than it uses.
        self._own = self.saved = own
        #: What this run publishes from before this time are windows that had no result.
        self.backfilled_until_ns = own.until_ns if self._is_replay else ALL_TIMES
        self._stored: dict[str, StoredWindows] = {}
        self._newest_ns = ALL_TIMES
        self._hopping: set[str] = set()

    @property
    def parts(self) -> dict[str, bytes]:
        """Its contribution to a checkpoint."""
        return {} if self.saved == _Saved() else {_PART: _RECORD.encode(self.saved, level=NEWEST_LEVEL)}

    def _windows(self, graph: Graph) -> dict[str, list[StageInfo]]:
        """Return the windows of event time that lead to each output."""
        dependencies = Dependencies(graph)
        return {
            address: [
                stage
                for name in dependencies.upstream([route]).operators
                for stage in dependencies.operators[name].stages
                if stage.traits.is_event_window
            ]
            for address, route in self._outputs.items()
        }

    async def last_window_ns(self, context: RunContext, graph: Graph, expired_ns: int) -> int:
        """Return the time of the last stored window that may include expired input, or 0.

        The program does not tell the length of a session, or of the windows of an earlier version. This
        raises the errors of `Node.history`.
        """
        last_ns = 0
        for address, stages in self._windows(graph).items() if expired_ns else ():
            if stages:
                stored = await _load(context, self._outputs[address], StoredWindows(expired_ns + 1))
                last_ns = max(last_ns, stored.newest_ns)
        return last_ns

    def begin(self, graph: Graph, since_ns: int, rewind: Rewind, expired_ns: int) -> None:
        """Prepare the next run, whose rewind was asked to publish the results from `since_ns` on."""
        since_ns = min(since_ns, self._own.since_ns if self._is_replay else NEVER)
        self.saved = _Saved()
        if rewind.since_ns is not None and since_ns < rewind.since_ns:
            outputs = [address for address, stages in self._windows(graph).items() if stages]
            late = self._records.keep_late(since_ns, rewind.since_ns, expired_ns if outputs else NEVER)
            self.saved = _Saved(since_ns, rewind.since_ns, outputs, late)

    def end_replay(self, now_ns: int) -> None:
        """Record that each late event is in a new result, or that its window is reported."""
        for address, stored in self._stored.items():
            for _, last_ns in self._own.late:
                # Its window is still open if all later input has expired.
                if last_ns > self._newest_ns and (span := stored.span_at(last_ns)):
                    self._records.add_kept(self._outputs[address].text, "", span, now_ns)
        if self._own.outputs:
            self._records.remove_late(self._own.since_ns, self._own.until_ns)

    def since_ns(self, address: str) -> int:
        """Return the time from which on `omitted_in` selects the results of an output."""
        return self._own.since_ns if self._is_replay and address in self._own.outputs else NEVER

    async def load(self, context: RunContext, graph: Graph, checkpoints: Checkpoints) -> None:
        """Read the stored results, before the first step. It raises the errors of `Node.history`."""
        own = self._own
        if not (own.outputs and (self._is_replay or context.log.reachable)):
            return
        await checkpoints.wait_until_stored()
        # Any producer may be an earlier node or partition, but after the replay most results are new.
        producer = b"" if self._is_replay else checkpoints.producer
        for address, stages in self._windows(graph).items():
            if address in own.outputs:
                stored = StoredWindows(own.until_ns, producer)
                self._stored[address] = await _load(context, self._outputs[address], stored)
                if any(stage.config.get("slide") for stage in stages):
                    self._hopping.add(address)

    def omitted_in(self, output: OutputBatch, now_ns: int) -> set[int]:
        """Return the numbers of the results that are not published."""
        own = self._own
        address = output.address
        if address not in self._stored and self.since_ns(address) == NEVER:
            return set()
        route = self._outputs[address]
        omitted: set[int] = set()
        if address not in own.outputs and not runs_since(output.meta, ALL_TIMES, own.until_ns):
            return omitted
        for event in batch_events(route, output.meta, None, bytes(8), bytes(8), ()):
            first_ns, last_ns = span_of(event)
            self._newest_ns = max(self._newest_ns, last_ns)
            if last_ns < own.until_ns:
                has_late = any(first <= last_ns and first_ns <= last for first, last in own.late)
                if self._may_exist(address, event, has_late=has_late):
                    omitted.add(event.seq)
                    if has_late:
                        self._records.add_kept(route.text, event.device or "", (first_ns, last_ns), now_ns)
            elif not (self._is_replay or event.provisional) and address in own.outputs:
                own.outputs.remove(address)
        return omitted

    def _may_exist(self, address: str, event: Event[Any], *, has_late: bool) -> bool:
        if (stored := self._stored.get(address)) is None or event.window_end is None:
            return self._is_replay
        if self._is_replay and span_of(event)[0] <= stored.unknown_until_ns:
            return True
        # Without late events, a new key is one that an edit has renamed.
        any_key = self._is_replay and not (has_late or stored.has_key(event))
        return stored.overlaps(event, is_hopping=address in self._hopping, any_key=any_key)
