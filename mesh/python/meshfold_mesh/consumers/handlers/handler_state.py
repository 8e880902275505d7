"""The saved state of a handler, and the loop that takes its checkpoints.

Invariants:
- A saved offset never covers an unfinished event. Each event that it covers was handled, or has a dead letter
  in the same checkpoint.
- Whatever the function published on durable routes for those events is stored first: on disk or, with
  failover, at the broker.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn

import msgspec

from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import NotLeader, StoreDamaged, WiringError
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import SavedParts
from meshfold_mesh.consumers.checkpoints.saved_offset import SavedOffset
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.consumer_versions import ConsumerVersions
from meshfold_mesh.consumers.dead_letters import DeadLetters
from meshfold_mesh.consumers.denied_input import DeniedInput
from meshfold_mesh.consumers.handlers.crash_loop_detector import CrashHistory
from meshfold_mesh.consumers.partitions.assignment import has_run
from meshfold_mesh.consumers.partitions.partition_reader import PartitionReader
from meshfold_mesh.consumers.partitions.totals import SHARED_LETTERS
from meshfold_mesh.consumers.recent_losses import record_losses
from meshfold_mesh.consumers.runner import RunContext, producer_shares
from meshfold_mesh.consumers.skipped_corrections import STALE_SINCE, SkippedCorrections
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.subscriptions.acknowledger import Acknowledger
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("HandlerHeader", "HandlerState")

#: Seconds between two checkpoints, unless something waits for one.
CHECKPOINT_S: Final = 0.1
#: The same for a busy sink whose peer stores its offset. The interval doubles up to this.
RARE_CHECKPOINT_S: Final = 10.0
#: Seconds after which a checkpoint that waits for the function's published events is reported as a problem.
OUTPUTS_S: Final = 30.0
_HEAD: Final = "handler"


class HandlerHeader(msgspec.Struct, array_like=True):
    """The part of the checkpoint that every handler has."""

    #: The address of the route that the offset refers to.
    address: str = ""
    counters: dict[str, int] = {}
    #: False if events beyond the offset may already have been delivered.
    exact: bool = True
    #: the ids of events that become dead letters when they are read
    skipped: list[str] = []
    crashes: CrashHistory = msgspec.field(default_factory=CrashHistory)
    #: For a sink: the digest of the offset that its peer had at this checkpoint.
    peer_digest: bytes = b""
    #: For a sink after a seek: offsets of its peer from before this time are ignored.
    overrules_until_ns: int = 0

    @classmethod
    def of(cls, name: TaskName, saved: Mapping[str, bytes]) -> HandlerHeader:
        """Return the header in the parts of a checkpoint, or that of a new task.

        :raises WiringError: if the checkpoint is that of a pipeline or a queue
        """
        if not has_run(saved):
            return cls()
        if _HEAD not in saved:
            raise WiringError(
                f"the checkpoint of {name.consumer} belongs to a pipeline or a queue",
                fix="pass another name=",
                item=name.consumer,
            )
        return _HEAD_RECORD.decode(saved[_HEAD])

    @property
    def parts(self) -> dict[str, bytes]:
        """Its contribution to a checkpoint."""
        return {_HEAD: _HEAD_RECORD.encode(self)}

    def offset_in(self, route: Route[Any], saved: ReaderOffset | None) -> ReaderOffset | None:
        """Return the offset from which to continue.

        The events of a new route may be anywhere in the stream.
        """
        is_other_route = saved is not None and self.address != route.address
        return (
            msgspec.structs.replace(saved, stream_offset=StreamOffset())
            if saved and is_other_route
            else saved
        )


_HEAD_RECORD: Final = Codec("handler.head", HandlerHeader)


class HandlerState:
    """The state of one run, starting from the last checkpoint.

    :param offset: returns the current offset, or None until the first event is found
    :param outputs: returns the addresses on which the function may have published since the previous call
    :param unreadable: see `DeniedInput`
    :param corrections: see `HandlerSpec.corrections`
    :raises WiringError: if the checkpoint belongs to a pipeline or a queue
    :raises StoreDamaged: if the checkpoint is invalid
    """

    def __init__(
        self,
        context: RunContext,
        name: TaskName,
        route: Route[Any],
        checkpoints: Checkpoints,
        *,
        offset: Callable[[], ReaderOffset | None],
        outputs: Callable[[], set[str]],
        unreadable: Callable[[], int],
        corrections: bool | None,
    ) -> None:
        saved = checkpoints.state.parts
        self._context = context
        self._name = name
        self._denied = DeniedInput(context, [route], unreadable)
        self._checkpoints = checkpoints
        self._offset = offset
        self._outputs = outputs
        try:
            self.head = HandlerHeader.of(name, saved)
            self.offset = SavedOffset(saved)
            shares = producer_shares(context, name, checkpoints)
            self.dead = DeadLetters(
                [route],
                saved,
                checkpoints.limit_bytes,
                context.me.clock.now_ms,
                shares,
                format_level=lambda: context.me.format_level,
            )
            self.commands = AppliedCommands.of(saved)
            self.counters = Counter(self.head.counters)
            self.skipped = SkippedCorrections(self.counters, corrections=corrections)
            self.versions = ConsumerVersions(
                saved, self.dead, has_asked=bool(corrections), on_skipped=self.skipped.add
            )
        except msgspec.MsgspecError as error:
            raise StoreDamaged(
                f"the checkpoint of {name.consumer} is not valid: {error}", path=name.text, offset=0
            ) from None
        self._saved_stale_ns = self.counters[STALE_SINCE]
        if checkpoints.lost:
            self.counters["lost_commits"] += checkpoints.lost
        self.acknowledger = Acknowledger(context.log, route, processed=self._offset)
        self.acknowledger.on_resume = self.hurry
        #: Set if the task is a partition, which acknowledges together with the other partitions.
        self.partition: PartitionReader | None = None
        #: set when there is something to save
        self.changed = asyncio.Event()
        self._is_urgent = asyncio.Event()
        self._waiting: list[asyncio.Future[None]] = []
        #: whether the function was called since the last capture,
        #: and whether the checkpoint in transit has new dead letters
        self.may_have_published = False
        self._is_saving_letters = False
        self._has_ended = False
        #: True if a checkpoint is not needed to resume
        self.is_offset_stored_elsewhere = False

    @property
    def saved(self) -> Mapping[str, bytes]:
        """The parts of the last checkpoint."""
        return self._checkpoints.state.parts

    @property
    def has_unsaved_omissions(self) -> bool:
        """Whether a dead letter, or the earliest skipped correction, is in no stored checkpoint."""
        has_letters = self._is_saving_letters or self.dead.has_unsaved_letters
        return has_letters or self.counters[STALE_SINCE] != self._saved_stale_ns

    async def commit(self) -> None:
        """Wait until all changes so far are in a checkpoint.

        :raises NotLeader: if the run has ended; the changes may or may not have been saved
        """
        self.require_running()
        self._waiting.append(done := asyncio.get_running_loop().create_future())
        self.changed.set()
        self._is_urgent.set()
        await done

    def require_running(self) -> None:
        """Raise `NotLeader` if the run has ended."""
        if self._has_ended:
            raise self._over()

    def _over(self) -> NotLeader:
        name = self._name
        return NotLeader(
            f"{self._context.me.name} no longer runs {name.text}", group=name.election, leader=None
        )

    def end(self) -> None:
        """Fail all callers that wait for a checkpoint. Idempotent."""
        self._has_ended = True
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_exception(self._over())

    async def checkpoint_regularly(self) -> NoReturn:
        """Take a checkpoint after each change, until cancelled.

        It raises the errors of `Checkpoints.commit`.
        """
        now = asyncio.get_running_loop().time
        pause_s = 0.0
        while True:
            idle_since_s = now()
            await self.changed.wait()
            if now() > idle_since_s + RARE_CHECKPOINT_S:
                pause_s = 0.0
            self.changed.clear()
            self._is_urgent.clear()
            await self._checkpoint()
            is_rare = self.is_offset_stored_elsewhere and not self.acknowledger.has_waiting_producer
            pause_s = min(max(2 * pause_s * is_rare, CHECKPOINT_S), RARE_CHECKPOINT_S)
            await wait_for_event(self._is_urgent, pause_s)

    def hurry(self) -> None:
        """Take the next checkpoint without a pause, if they are rare."""
        if self.is_offset_stored_elsewhere:
            self._is_urgent.set()

    async def _checkpoint(self) -> None:
        """Take one checkpoint. The calls continue while it is stored."""
        checkpoints = self._checkpoints

        # 1. Capture the offset and dead letters. Nothing is awaited, so they are consistent.
        self._is_saving_letters = self.dead.has_unsaved_letters
        rewrite = checkpoints.next_rewrite()
        parts = self._capture(whole=rewrite.begins)
        waiting = len(self._waiting)

        # 2. Wait for what the function has published.
        if self.may_have_published:
            self.may_have_published = False
            if addresses := self._outputs():
                await self._wait_for_outputs(addresses)

        # 3. Store them in one write.
        await checkpoints.commit(parts, [], checkpoints.producer_id, 0, rewrite)
        self.offset.committed()
        self._is_saving_letters = False
        self._saved_stale_ns = self.head.counters.get(STALE_SINCE, 0)

        # 4. Notify the waiting callers and the producers.
        for waiter in self._waiting[:waiting]:
            if not waiter.done():
                waiter.set_result(None)
        del self._waiting[:waiting]
        if self.offset.offset is not None:
            (self.acknowledger.saved if self.partition is None else self.partition.committed)(
                self.offset.offset
            )

    def _capture(self, *, whole: bool) -> SavedParts:
        offset = self._offset()
        self.counters["missed"] = 0 if offset is None else offset.missed
        record_losses(self._name, self.counters, self.head.counters, self._context.me.clock.now_ms())
        self._denied.record(self.commands.gaps, self.counters)
        self.counters[SHARED_LETTERS] = self.dead.shared_events
        self.head.counters = dict(+self.counters)
        return {
            **self.head.parts,
            **({} if self.partition is None else self.partition.parts(self.saved)),
            **self.offset.capture(offset, whole=whole),
            **self.dead.save(whole=whole),
            **self.commands.parts,
            **self.versions.parts,
        }

    async def _wait_for_outputs(self, addresses: set[str]) -> None:
        scope = self._context.scope
        subject = f"outputs of {self._name.text}"
        text = (
            f"the offset of {self._name.consumer} is not saved, because what it may have published is"
            " not stored yet"
        )
        timer = scope.call_later(OUTPUTS_S, lambda: scope.report(subject, text))
        try:
            await self._context.durable.wait_for_outputs(addresses, at_broker=not self._checkpoints.is_local)
        finally:
            timer.cancel()
            scope.clear(subject)
