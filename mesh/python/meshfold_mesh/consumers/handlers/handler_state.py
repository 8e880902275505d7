"""`HandlerState`: all that a handler saves, and the loop that takes its checkpoints.

Invariants
- No saved offset has an unfinished event. An event that it has was handled,
  or its dead letter is in the same checkpoint.
- What the function has published on durable routes for those events is stored first:
  on the disk, or with failover at the broker.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn

import msgspec

from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import NotLeader, StoreDamaged, WiringError
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import SavedParts
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.dead_letters import DeadLetters
from meshfold_mesh.consumers.handlers.crash_loop_detector import CrashHistory
from meshfold_mesh.consumers.handlers.saved_offset import SavedOffset
from meshfold_mesh.consumers.partitions.assignment import has_run
from meshfold_mesh.consumers.partitions.partition_reader import PartitionReader
from meshfold_mesh.consumers.partitions.totals import SHARED_LETTERS
from meshfold_mesh.consumers.runner import RunContext, report_missed
from meshfold_mesh.log import Origin, ReaderOffset
from meshfold_mesh.log.subscriptions.acknowledger import Acknowledger
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("HandlerHeader", "HandlerState")

#: Seconds between two checkpoints, unless something waits for one.
CHECKPOINT_S: Final = 0.1
#: Seconds after which it is a problem that a checkpoint waits for what the function has published.
OUTPUTS_S: Final = 30.0
_HEAD: Final = "handler"


class HandlerHeader(msgspec.Struct, array_like=True):
    """The part of the checkpoint that every handler has."""

    #: of the route that the offset is about
    address: str = ""
    counters: dict[str, int] = {}
    #: False if events behind the offset may have been delivered
    exact: bool = True
    #: the ids of events that become dead letters when they are read
    skipped: list[str] = []
    crashes: CrashHistory = msgspec.field(default_factory=CrashHistory)
    #: of a sink: the digest of the offset that its peer had at this checkpoint
    peer_digest: bytes = b""
    #: of a sink that a command has moved: no offset of its peer before this time counts
    overrules_until_ns: int = 0

    @classmethod
    def of(cls, name: TaskName, saved: Mapping[str, bytes]) -> HandlerHeader:
        """Return the head in the parts of a checkpoint, or that of a new task.

        :raises WiringError: if the checkpoint is that of a pipeline or a queue
        """
        if not has_run(saved):
            return cls()
        if _HEAD not in saved:
            raise WiringError(
                f"the checkpoint of {name.consumer} is that of a pipeline or a queue",
                fix="pass another name=",
                item=name.consumer,
            )
        return msgspec.msgpack.decode(saved[_HEAD], type=cls)

    @property
    def parts(self) -> dict[str, bytes]:
        """Its part of a checkpoint."""
        return {_HEAD: msgspec.msgpack.encode(self)}

    def offset_in(self, route: Route[Any], saved: ReaderOffset | None) -> ReaderOffset | None:
        """Return where to read on. The events of a new route may be anywhere in the stream."""
        is_other_route = saved is not None and self.address != route.address
        return (
            msgspec.structs.replace(saved, stream_offset=StreamOffset())
            if saved and is_other_route
            else saved
        )


class HandlerState:
    """The state of one run, from the last checkpoint on.

    :param offset: returns the offset of the present; None until the first event is found
    :param outputs: returns the addresses on which the function may have published since the last time
    :raises WiringError: if the checkpoint is that of a pipeline or a queue
    :raises StoreDamaged: if it is not valid
    """

    def __init__(
        self,
        context: RunContext,
        name: TaskName,
        route: Route[Any],
        checkpoints: Checkpoints,
        offset: Callable[[], ReaderOffset | None],
        outputs: Callable[[], set[str]],
    ) -> None:
        saved = checkpoints.state.joined()
        self._context = context
        self._name = name
        self._checkpoints = checkpoints
        self._offset = offset
        self._outputs = outputs
        try:
            self.head = HandlerHeader.of(name, saved)
            self.offset = SavedOffset(saved)
            self.dead = DeadLetters([route], saved, checkpoints.limit_bytes, context.me.clock.now_ms)
            self.commands = AppliedCommands.of(saved)
        except msgspec.MsgspecError as error:
            raise StoreDamaged(
                f"the checkpoint of {name.consumer} is not valid: {error}", path=name.text, offset=0
            ) from None
        self.counters = Counter(self.head.counters)
        if checkpoints.lost:
            self.counters["lost_commits"] += checkpoints.lost
        self.acknowledger = Acknowledger(context.log, route)
        #: if it is one, it acknowledges together with the others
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

    @property
    def saved(self) -> Mapping[str, bytes]:
        """The parts of the last checkpoint, without their increments."""
        return self._checkpoints.state.parts

    @property
    def has_unsaved_letters(self) -> bool:
        """Whether a dead letter is in no stored checkpoint."""
        return self._is_saving_letters or self.dead.has_unsaved_letters

    async def commit(self) -> None:
        """Return when all changes so far are in a checkpoint.

        :raises NotLeader: if the run has ended; they may be in one or not
        """
        self.require_running()
        self._waiting.append(done := asyncio.get_running_loop().create_future())
        self.changed.set()
        self._is_urgent.set()
        await done

    def require_running(self) -> None:
        """:raises NotLeader: if the run has ended"""
        if self._has_ended:
            raise self._over()

    def _over(self) -> NotLeader:
        name = self._name
        return NotLeader(
            f"{self._context.me.name} no longer runs {name.text}", group=name.election, leader=None
        )

    def end(self) -> None:
        """Let all who wait for a checkpoint fail. Idempotent."""
        self._has_ended = True
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_exception(self._over())

    async def checkpoint_regularly(self) -> NoReturn:
        """Take a checkpoint after each change, until cancelled. Raises as `Checkpoints.commit`."""
        while True:
            await self.changed.wait()
            self.changed.clear()
            self._is_urgent.clear()
            await self._checkpoint()
            await wait_for_event(self._is_urgent, CHECKPOINT_S)

    async def _checkpoint(self) -> None:
        """Take one checkpoint. The calls continue while it is stored."""
        checkpoints = self._checkpoints

        # 1. Capture offset and dead letters. Nothing is awaited, so they are of the same moment.
        self._is_saving_letters = self.dead.has_unsaved_letters
        parts = self._capture(whole=checkpoints.wants_snapshot())
        if checkpoints.wants_snapshot(parts):
            parts = self._capture(whole=True)
        waiting = len(self._waiting)

        # 2. Wait for what the function has published.
        if self.may_have_published:
            self.may_have_published = False
            if addresses := self._outputs():
                await self._wait_for_outputs(addresses)

        # 3. Store them in one write.
        await checkpoints.commit(parts, [], Origin.logical(checkpoints.origin_name, bytes(8)), 0)
        self.offset.committed()
        self._is_saving_letters = False

        # 4. Answer those who wait for it, and the producers.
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
        missed = 0 if offset is None else offset.missed
        if missed > self.counters["missed"]:
            report_missed(self._context, self._name)
        self.counters["missed"] = missed
        self.counters[SHARED_LETTERS] = self.dead.shared_events
        self.head.counters = dict(+self.counters)
        return {
            **self.head.parts,
            **({} if self.partition is None else self.partition.parts(self.saved)),
            **self.offset.capture(offset, whole=whole),
            **self.dead.save(whole=whole),
            **self.commands.parts,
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
