"""Moves a checkpoint between a disk and the broker when a new version adds or removes `failover`.

At the broker, the checkpoint is always in the changelog of the task `main`. For partitions, a `Handover` does
the rest. The node holds all leases during the migration.

| to the broker | to disk |
|---|---|
| 1. set the `FailoverMarker`, and send the outboxes | 1. send the outputs of the last checkpoint |
| 2. write the checkpoint to the changelog | 2. notify the voters |
| 3. notify the voters | 3. add a `_Fence` to the changelog |
| 4. remove it from the disk | 4. write the checkpoint to disk, and clear the marker |

Invariants:
- No task runs from a disk with a marker, or from a changelog with a fence. A task therefore never runs in
  both places, wherever the migration was interrupted.
- A checkpoint is removed only after an equal or newer one is stored in the other place.

A migration needs no command, which a deploy or its rollback could forget. The marker is on the disk because a
consumer that never had failover must start without a voter.
"""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, Literal

import msgspec

from meshfold_core.concurrency.tasks import all_of, first_of
from meshfold_core.errors import Fenced, MeshfoldError, NotLeader
from meshfold_core.logs import get_logger
from meshfold_core.record_codec import Codec
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.disk import DiskCheckpoints, FailoverMarker
from meshfold_mesh.consumers.commands import input_counts
from meshfold_mesh.consumers.failover.claims import TaskClaims
from meshfold_mesh.consumers.failover.handover import AssignmentChange, ClaimedTask, Handover
from meshfold_mesh.consumers.failover.roster import Roster, TaskReport
from meshfold_mesh.consumers.partitions.assignment import ASSIGNMENT
from meshfold_mesh.consumers.supervisor import is_transient
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.member.consumer_names import may_run
from meshfold_mesh.protocol.consumers import (
    CONSUMER_LIST,
    CONSUMER_MOVE,
    TASK_PROGRESS,
    InputCount,
    ListedTask,
    ListTasks,
    MoveTask,
    RegisterTask,
    TaskProgress,
)

__all__ = ("MigrationToBroker", "MigrationToDisk")

_log = get_logger("meshfold.mesh")

#: Seconds between two attempts, and between two checks for other candidates.
POLL_S: Final = 1.0
#: Seconds that a new consumer without failover waits to learn whether it has a checkpoint at the broker.
LOOK_UP_S: Final = 2.0
#: Maximum number of nodes that a problem lists.
NAMED_MAX: Final = 5
_FENCE: Final = "moved to a disk"


class _Fence(msgspec.Struct, array_like=True):
    """A part of the changelog whose checkpoint has moved to a disk.

    The other parts stay until each candidate has copied them.
    """

    #: The token of the lease under which the checkpoint moved.
    token: int
    #: The nodes that have the checkpoint on disk.
    nodes: list[str] = []

    @classmethod
    def of(cls, saved: Mapping[str, bytes]) -> _Fence | None:
        return _FENCE_RECORD.decode(saved[_FENCE]) if _FENCE in saved else None

    @property
    def parts(self) -> dict[str, bytes]:
        return {_FENCE: _FENCE_RECORD.encode(self)}


_FENCE_RECORD: Final = Codec("consumer.migration_fence", _Fence)


def _has_content(saved: Mapping[str, bytes]) -> bool:
    return not saved.keys() <= {_FENCE, ASSIGNMENT}


def _content(checkpoints: Checkpoints) -> dict[str, bytes]:
    return {name: part for name, part in checkpoints.state.parts.items() if name not in (_FENCE, ASSIGNMENT)}


class _Migration(ABC):
    """The common part of both directions.

    :param waits: called when the migration has to wait for another node
    """

    def __init__(self, claims: TaskClaims, disk: DiskCheckpoints, waits: Callable[[], object]) -> None:
        self._claims = claims
        self._context = claims.context
        self._disk = disk
        self._waits = waits
        self._name = claims.options.name
        self._node = claims.host.me.name
        self._main = claims.first.renamed("main")
        self._roster = Roster(self._context.voters, self._node, [self._main.name])

    @abstractmethod
    async def _attempt(self) -> bool:
        """Return whether the consumer may run."""

    async def _retry(self, waiting_for: str) -> None:
        try:
            while True:
                try:
                    await self._disk.open()
                    if await self._attempt():
                        return
                except MeshfoldError as error:
                    if not (is_transient(error) or isinstance(error, Fenced | NotLeader)):
                        raise
                    self._report(f"{waiting_for}: {error}")
                await asyncio.sleep(POLL_S)
        finally:
            self._context.diagnostics.problems.clear(f"checkpoint of {self._name}")

    def _report(self, why: str, fix: str = "") -> None:
        problems = self._context.diagnostics.problems
        problems.report(f"checkpoint of {self._name}", f"the consumer {self._name} waits {why}", fix=fix)

    async def _listed(self) -> list[ListedTask]:
        tasks: list[ListedTask] = []
        after = ""
        while True:
            page = await self._context.voters.ask(CONSUMER_LIST, ListTasks(self._name, after))
            tasks += page.tasks
            if not (after := page.after):
                return tasks

    def _is_same_consumer(self, task: ListedTask) -> bool:
        """Return whether a listed task belongs to this consumer.

        Unrelated programs may use the same name, for example that of a function.
        """
        theirs = {count.route for count in task.progress.inputs}
        ours = {route.address for route in self._main.inputs}
        return task.kind == self._main.kind and (theirs == ours or not theirs.isdisjoint(ours))

    def _is_changelog_newer(self, tasks: Mapping[str, ClaimedTask]) -> bool:
        fence = _Fence.of(tasks["main"].saved)
        has_run_since = fence is None or fence.token > self._disk.marker.token
        return has_run_since and any(_has_content(task.saved) for task in tasks.values())

    async def _has_other_candidates(self) -> bool:
        """Return whether there are other candidates, without becoming one."""
        await self._roster.exchange({"main": TaskReport(0, 0, False, {}, waits=True)}, 0.0)
        return bool(self._roster.active_nodes)

    async def _unless_others_run(self, move: Awaitable[bool]) -> bool:
        """Run a move, but abort it if a candidate appears.

        Otherwise this node might hold some leases while it waits for the rest.
        """

        async def watch() -> bool:
            while True:
                await asyncio.sleep(POLL_S)
                if await self._has_other_candidates():
                    return False

        return await first_of(move, watch())

    async def _notify_voters(
        self, to: Literal["broker", "disk", "nowhere"], parts: Mapping[str, bytes], token: int
    ) -> None:
        offset = (self._main.offset(parts) if parts else None) or ReaderOffset()
        progress = TaskProgress(input_counts(offset, self._main.inputs), missed=offset.missed)
        task = RegisterTask(self._name, "main", self._main.kind, token, TASK_PROGRESS.encode(progress))
        await self._context.voters.ask(CONSUMER_MOVE, MoveTask(task, to))


class MigrationToBroker(_Migration):
    """What a consumer with failover does before its node becomes a candidate."""

    def __init__(self, claims: TaskClaims, disk: DiskCheckpoints, waits: Callable[[], object]) -> None:
        super().__init__(claims, disk, waits)
        #: whether `run` has to be called. A queue always has failover
        self.is_needed = claims.first.kind != "queue"
        self._has_seen_fence = False

    async def run(self) -> None:
        """Wait until no disk holds a checkpoint from which the consumer must continue.

        :raises WiringError: if this node's checkpoint is incompatible with the program. It remains valid for
            the earlier version
        :raises TooLarge: if that checkpoint exceeds `state_bytes`
        """
        await self._retry("to learn where its checkpoint is")
        self.is_needed = False
        self._has_seen_fence = False

    async def require_unfenced(self, checkpoints: Checkpoints) -> None:
        """Raise `NotLeader`, and set `is_needed`, if the checkpoint of a claimed task has moved to a disk."""
        # A broker that loses data may lose a fence.
        if _FENCE in checkpoints.state.parts or (
            checkpoints.lost and self._is_on_disks(await self._listed())
        ):
            self.is_needed = True
            self._has_seen_fence = True
            raise NotLeader(
                f"the checkpoint of {self._name} has moved to a local disk", group=self._name, leader=None
            )

    def _is_on_disks(self, listed: Sequence[ListedTask]) -> bool:
        return not any(task.failover for task in listed) and bool(self._holders(listed))

    def _holders(self, listed: Sequence[ListedTask]) -> list[str]:
        """Return the other nodes that have a checkpoint on disk.

        If this node also has one, return only the nodes that are ahead of it. Any reader of a route can
        register any name, so only nodes that may run the consumer with failover are considered.
        """
        others = [
            task
            for task in listed
            if not task.failover
            and task.may_fail_over
            and task.node != self._node
            and self._is_same_consumer(task)
        ]
        if others and self._disk.state.parts:
            offset = self._main.offset(self._disk.state.parts)
            if offset is None:
                own = [InputCount(route.address, events=0) for route in self._main.inputs]
            else:
                own = input_counts(offset, self._main.inputs)
            others = [task for task in others if _lead(task.progress.inputs, own) > 0]
        return [task.node for task in others]

    def _wait_for(self, holders: Sequence[str]) -> None:
        nodes = ", ".join(holders[:NAMED_MAX])
        self._report(
            f"for its checkpoint, which is on the disk of {nodes}",
            (
                f"start {holders[0]} with failover. If it is permanently gone, discard that checkpoint:"
                f" `meshfold consumer unregister {self._name} --node {holders[0]} --yes`"
            ),
        )
        self._waits()

    async def _attempt(self) -> bool:
        disk = self._disk
        listed = await self._listed()
        if disk.state.parts and not any(task.failover for task in listed):
            change = AssignmentChange(0, self._claims.options.partitions or 0)
            await change.require_rebuildable(self._context, self._main)
        if not disk.marker.has_failover:
            is_written = disk.set_marker(FailoverMarker(True, disk.marker.token))
            if disk.state.parts:
                await is_written.wait()
        if self._is_on_disks(listed):
            self._wait_for(self._holders(listed))
            return False
        is_listed = any(not task.failover and task.node == self._node for task in listed)
        if not (disk.state.parts or is_listed or self._has_seen_fence):
            return True
        if not await self._has_other_candidates():
            await self._claims.outputs.wait_until_sent()
            return await self._unless_others_run(self._move())
        if self._roster.running_token <= disk.marker.token:
            return False
        await self._discard()
        return True

    async def _move(self) -> bool:
        async with self._claims.all_tasks(with_main=True) as tasks:
            main = tasks["main"]
            is_fenced = _FENCE in main.saved
            if is_fenced and (holders := self._holders(await self._listed())):
                self._wait_for(holders)
                return False
            if self._disk.state.parts and not self._is_changelog_newer(tasks):
                await self._seed(tasks)
                return True
            if is_fenced and self._disk.state.parts:
                await self._discard()
                return False
            if is_fenced:
                # The node that fenced the changelog was unregistered, or did not finish.
                await main.checkpoints.replace(_content(main.checkpoints))
            if _has_content(main.saved):
                await self._notify_voters("broker", _content(main.checkpoints), main.checkpoints.token)
            await self._discard()
            return True

    async def _seed(self, tasks: Mapping[str, ClaimedTask]) -> None:
        main = tasks["main"].checkpoints
        parts = _content(self._disk) | await self._main.hand_over(self._context, self._disk)
        await self._main.end_outputs(self._context, self._disk, [main.producer])
        partitions = [task for name, task in tasks.items() if name != "main" and task.saved]
        await all_of(task.checkpoints.replace({}) for task in partitions)
        await main.replace(parts, self._disk.state.size_bytes)
        await self._notify_voters("broker", parts, main.token)
        await self._disk.replace({}, self._disk.marker)
        _log.info("the checkpoint of %s has moved from this node's disk to the broker", self._name)

    async def _discard(self) -> None:
        await self._notify_voters("nowhere", {}, 0)
        if self._disk.state.parts:
            _log.warning(
                "%s continues from its checkpoint at the broker; the one on this node's disk is removed,"
                " with its dead letters",
                self._name,
            )
            await self._disk.replace({}, self._disk.marker)


def _lead(theirs: Sequence[InputCount], ours: Sequence[InputCount]) -> int:
    """Return by how many events one offset is ahead of another, in the routes for which that is known."""
    own = {count.route: count for count in ours}
    lead = 0
    for count in theirs:
        other = own.get(count.route)
        if other is not None and count.events is not None and other.events is not None:
            is_comparable = len({count.generation, other.generation} - {""}) <= 1
            lead += (count.events - other.events) * is_comparable
    return lead


class MigrationToDisk(_Migration):
    """What a consumer without failover does before each run.

    If it never had failover, that needs neither broker nor voter.
    """

    async def run(self) -> None:
        """Wait until this node's disk has the checkpoint to continue from.

        Call it after `DiskCheckpoints.open`.

        :raises WiringError: if the one at the broker is incompatible with the program. It stays valid for the
            earlier version
        """
        disk = self._disk
        if not (disk.marker.has_failover or disk.state.number) and await self._runs_with_failover():
            await disk.set_marker(FailoverMarker(True)).wait()
        if disk.marker.has_failover:
            await self._retry("for its checkpoint, which is at the broker because it has had failover")

    @property
    def _may_run(self) -> bool:
        host = self._claims.host
        return may_run(host.trust.book, host.me.identity, self._name)

    async def _runs_with_failover(self) -> bool:
        """Return whether the consumer runs with failover, because a new node may replace the nodes that ran
        it.

        If the voters do not respond, the consumer is assumed to be new.
        """
        if self._may_run and self._context.log.policy_sync.hears_voters:
            with contextlib.suppress(MeshfoldError, TimeoutError):
                async with asyncio.timeout(LOOK_UP_S):
                    return any(
                        task.failover and self._is_same_consumer(task) for task in await self._listed()
                    )
        return False

    async def _attempt(self) -> bool:
        disk = self._disk
        claims = self._claims
        if not disk.marker.has_failover:
            return True
        if not self._may_run:
            self._report(
                "for its checkpoint, which is at the broker because it has had failover,"
                " and this node may not read it",
                f'keep runs = ["{self._name}"] in its role until it has started once without failover',
            )
            return False
        if not (await claims.has_changelog("main") or await claims.has_changelog("0")):
            await disk.set_marker(FailoverMarker(False, disk.marker.token)).wait()
            return True
        if not await self._has_other_candidates():
            return await self._unless_others_run(self._move())
        change = AssignmentChange(self._roster.other_partitions or 0, 0)
        await change.require_rebuildable(self._context, self._main)
        self._report(
            "for its checkpoint, while it still has failover on"
            f" {', '.join(self._roster.active_nodes[:NAMED_MAX])}",
            "remove the consumer there, and keep it only on this node: without failover,"
            " each node that declares it processes every event. "
            "If this is another consumer, give it another name",
        )
        self._waits()
        return False

    async def _move(self) -> bool:
        claims = self._claims
        disk = self._disk
        async with claims.all_tasks() as tasks:
            main = tasks["main"]
            token = main.checkpoints.token
            if len(tasks) > 1 and _FENCE not in main.saved:
                await Handover(self._context, claims.options, tasks).run(claims.announce)
            has_content = _has_content(main.saved)
            head = await self._main.hand_over(self._context, main.checkpoints) if has_content else {}
            parts = _content(main.checkpoints) | head if self._is_changelog_newer(tasks) else _content(disk)
            await self._main.end_outputs(self._context, main.checkpoints, [disk.producer])
            await self._notify_voters("disk", parts, token)
            if (fence := _Fence.of(main.saved)) is None:
                fence = _Fence(token)
                await main.write(head | fence.parts, keeps_rest=True)
            size_bytes = max(main.checkpoints.state.size_bytes, disk.state.size_bytes)
            await disk.replace(parts, FailoverMarker(False, fence.token), size_bytes)
            _log.info("the checkpoint of %s has moved from the broker to this node's disk", self._name)
            await self._free(tasks, _Fence(fence.token, sorted({*fence.nodes, self._node})))
            return True

    async def _free(self, tasks: Mapping[str, ClaimedTask], fence: _Fence) -> None:
        """Leave one commit in the changelogs, or only the fence if each node that has declared
        them has its copy.
        """
        main = tasks["main"].checkpoints
        writers = [task.checkpoints.changelog.writers for task in tasks.values()]
        is_copied = all(names is not None and names <= set(fence.nodes) for names in writers)
        await main.replace(({} if is_copied else _content(main)) | fence.parts)
        partitions = [task for name, task in tasks.items() if name != "main"]
        await all_of(task.checkpoints.replace(task.checkpoints.state.unchanged()) for task in partitions)
