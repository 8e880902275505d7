"""Rewrites the checkpoints of all tasks of a consumer for the assignment that this version declares.

The node that runs the handover holds the leases of all old and new tasks, so none of them runs. It writes
each checkpoint in two phases:

1. It adds the new content as a **pending** part. A task with such a part does not run.
2. It replaces the content. The first of these writes is the commit point.

After a crash, the next handover applies all pending parts if one of them was applied, and otherwise removes
them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import StoreDamaged, TooLarge, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.operators.layers import Rewrite
from meshfold_core.operators.state_changes import Increment
from meshfold_core.record_codec import Codec
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import SavedParts
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord, DeadLetters
from meshfold_mesh.consumers.failover.broker_checkpoints import BrokerCheckpoints
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.packed import converted_item
from meshfold_mesh.consumers.partitions.assignment import (
    ASSIGNMENT,
    Assignment,
    EarlierAssignment,
    common_offset,
    event_numbers,
    has_run,
    task_names,
)
from meshfold_mesh.consumers.partitions.filtered_offsets import completed, reduced
from meshfold_mesh.consumers.partitions.keys import SIDE_INPUT, is_function
from meshfold_mesh.consumers.runner import NewOffset, RunContext, TaskDefinition
from meshfold_mesh.consumers.salvage import accepts_state_loss
from meshfold_mesh.durable import ReaderOffset

__all__ = (
    "PENDING",
    "AssignmentChange",
    "ClaimedTask",
    "Handover",
    "find_change",
    "require_valid_assignment",
)

_log = get_logger("meshfold.mesh")

#: The name of the pending part.
PENDING: Final = "next assignment"


class AssignmentChange(NamedTuple):
    """How the declared assignment differs from a saved one."""

    saved_partitions: int
    partitions: int
    #: The saved rule of each input whose keys have changed, by address.
    moved: Mapping[str, str] = {}
    #: The saved rule of each input whose rule differs, even if it seems to give the same keys.
    rewritten: Mapping[str, str] = {}

    @property
    def moves_keys(self) -> bool:
        """Whether keys move to another partition."""
        return self.saved_partitions != self.partitions or bool(self.moved)

    async def require_rebuildable(self, context: RunContext, task: TaskDefinition) -> None:
        """Raise the errors of `TaskDefinition.require_rebuildable`, if keys may move."""
        if not (self.moves_keys or self.rewritten):
            return
        if not self.moves_keys:
            change = "its state is partitioned by another `key_by` or `key_version`"
        elif self.saved_partitions == self.partitions:
            routes = ", ".join(route.text for route in task.inputs if route.address in self.moved)
            change = (
                f"`key_by` gives different keys for {routes} than those by which its state is partitioned"
            )
        elif self.saved_partitions:
            change = (
                f"its state is spread over {self.saved_partitions} partitions,"
                f" not {self.partitions or 'none'}"
            )
        else:
            change = "its state has no partitions"
        await task.require_rebuildable(context, change)


async def find_change(
    context: RunContext, saved: Assignment, checkpoints: Sequence[Mapping[str, bytes]]
) -> AssignmentChange:
    """Compare a saved assignment, and the key samples in some checkpoints, with the declaration."""
    if (local := context.partitions) is None:
        return AssignmentChange(saved.partitions, 0)
    moved: dict[str, str] = {}
    rewritten: dict[str, str] = {}
    for route in local.partitioner.inputs:
        rule = local.partitioner.rules[route.address]
        earlier = saved.rules.get(route.address)
        if earlier is None or (earlier == rule and not is_function(rule)):
            continue
        if earlier != rule:
            rewritten[route.address] = earlier
        if SIDE_INPUT in (earlier, rule) or any(
            [await local.samples.differ(route, parts) for parts in checkpoints]
        ):
            moved[route.address] = earlier
    return AssignmentChange(saved.partitions, local.partitioner.partitions, moved, rewritten)


class _PendingParts(msgspec.Struct, array_like=True):
    epoch: int
    parts: dict[str, bytes]
    #: whether the other parts stay
    keeps_rest: bool


_PENDING_PARTS: Final = Codec("consumer.handover", _PendingParts)


class ClaimedTask(NamedTuple):
    """A task whose lease this node holds."""

    definition: TaskDefinition
    checkpoints: BrokerCheckpoints

    @property
    def saved(self) -> Mapping[str, bytes]:
        """The parts of its last checkpoint."""
        return self.checkpoints.state.parts

    async def write(self, parts: Mapping[str, bytes], *, keeps_rest: bool) -> None:
        """Store a checkpoint. A pending part is never kept. It raises the errors of `Checkpoints.commit`."""
        kept: SavedParts = {name: Increment(b"") for name in self.saved if keeps_rest and name != PENDING}
        await self.checkpoints.commit({**kept, **parts}, [], self.checkpoints.producer_id, 0, Rewrite())


async def require_valid_assignment(
    context: RunContext, task: TaskDefinition, checkpoints: Checkpoints
) -> None:
    """Check the saved and the pending assignment. If they are damaged and a rewind is pending, drop them.

    :raises StoreDamaged: if they are damaged, and no rewind is pending
    """
    saved = checkpoints.state.parts
    try:
        Assignment.of(saved)
        if PENDING in saved:
            Assignment.of(_PENDING_PARTS.decode(saved[PENDING]).parts)
    except msgspec.DecodeError as error:
        if not await accepts_state_loss(context, task):
            raise StoreDamaged(
                f"the checkpoint of {task.name.text} is not valid: {error}",
                fix=f"run `meshfold consumer rewind {task.name.consumer}`",
                path=task.name.text,
                offset=0,
            ) from error
        # The rewind then computes the state and its outputs again.
        kept = {name: Increment(b"") for name in saved if name not in (ASSIGNMENT, PENDING)}
        await checkpoints.commit(kept, [], checkpoints.producer_id, 0, Rewrite())


class Handover:
    """One attempt at a handover.

    :param tasks: the declared tasks and all others that have a checkpoint, by name
    """

    def __init__(
        self, context: RunContext, options: ConsumerOptions, tasks: Mapping[str, ClaimedTask]
    ) -> None:
        self._context = context
        self._options = options
        self._tasks = tasks
        self._declared = task_names(options.partitions or 0)
        self._first = tasks[self._declared[0]].definition
        self._partitioner = self._first.partitioner
        self._epoch = max(task.checkpoints.token for task in tasks.values())

    async def run(self, announce: Callable[[list[str], int], Awaitable[object]]) -> None:
        """Perform the handover. It raises the errors of `Checkpoints.commit` and `TaskDefinition.hand_over`.

        :param announce: reports the task names and the epoch to the voters
        :raises WiringError: if the change is rejected. All checkpoints then remain valid for the earlier
            version
        """
        await self._finish_pending()
        used = [task for task in self._tasks.values() if task.saved]
        if not used:
            first = Assignment(self._epoch, self._options.partitions or 0, self._rules)
            tasks = [self._tasks[name] for name in self._declared]
            parts = [first.parts | await self._continued(task) for task in tasks]
            await all_of(task.write(own, keeps_rest=False) for task, own in zip(tasks, parts, strict=True))
            return
        saved = max((Assignment.of(task.saved) for task in used), key=lambda assignment: assignment.epoch)
        change = await find_change(self._context, saved, [task.saved for task in used])
        await change.require_rebuildable(self._context, self._first)
        if change.rewritten:
            # The samples cannot prove that all keys are the same.
            if self._first.has_state and not change.moves_keys:
                self._require_same_offsets(saved)
            change = change._replace(moved={**change.rewritten, **change.moved})
        plan = await (self._plan_move(saved, change) if change.moves_keys else self._plan_same(saved))
        try:
            await all_of(
                self._tasks[name].write({PENDING: _PENDING_PARTS.encode(pending)}, keeps_rest=True)
                for name, pending in plan.items()
            )
        except TooLarge as error:
            raise WiringError(
                f"{self._options.name} cannot continue: its dead letters do not fit the new partitions:"
                f" {error.what}",
                fix="roll back to the earlier version, and redrive or discard them",
                item="partitions",
            ) from None
        # An unpartitioned task does not save its assignment, so the removed tasks have to record the
        # decision.
        await self._apply({name: pending for name, pending in plan.items() if name not in self._declared})
        await announce(self._declared, self._epoch)
        await self._apply({name: plan[name] for name in self._declared})

    def _require_same_offsets(self, saved: Assignment) -> None:
        edited = f"{self._options.name} cannot continue: `key_by` or `key_version` has changed"
        old = [self._tasks[task] for task in task_names(saved.partitions)]
        offsets = completed(
            [task.definition.offset(task.checkpoints.state.parts) or ReaderOffset() for task in old]
        )
        if any(event_numbers(offset) != event_numbers(offsets[0]) for offset in offsets):
            raise WiringError(
                f"{edited}, and its partitions are at different offsets",
                fix="run the earlier version until its lag is 0, stop it cleanly, and deploy again",
                item="key_by",
            )

    @property
    def _rules(self) -> dict[str, str]:
        return {} if self._partitioner is None else self._partitioner.rules

    async def _apply(self, plan: Mapping[str, _PendingParts]) -> None:
        await all_of(
            self._tasks[name].write(pending.parts, keeps_rest=pending.keeps_rest)
            for name, pending in plan.items()
        )

    async def _finish_pending(self) -> None:
        applied = {Assignment.of(task.saved).epoch for task in self._tasks.values()}
        pending = {
            name: _PENDING_PARTS.decode(task.saved[PENDING])
            for name, task in self._tasks.items()
            if PENDING in task.saved
        }
        unchanged = _PendingParts(0, {}, keeps_rest=True)
        await self._apply(
            {name: part if part.epoch in applied else unchanged for name, part in pending.items()}
        )

    async def _plan_same(self, saved: Assignment) -> dict[str, _PendingParts]:
        """Plan a handover in which no key moves, so that offsets and state are preserved."""
        rules = saved.rules | self._rules
        plan: dict[str, _PendingParts] = {}
        for name, task in self._tasks.items():
            earlier = Assignment.of(task.saved).earlier
            parts = Assignment(self._epoch, saved.partitions, rules, earlier).parts
            plan[name] = _PendingParts(self._epoch, parts | await self._continued(task), keeps_rest=True)
        return plan

    async def _continued(self, task: ClaimedTask) -> dict[str, bytes]:
        """Return the parts with which a task continues. One that has lost all its checkpoints is not new."""
        if has_run(task.saved) or task.checkpoints.lost:
            return await task.definition.hand_over(self._context, task.checkpoints)
        return {}

    async def _plan_move(self, saved: Assignment, change: AssignmentChange) -> dict[str, _PendingParts]:
        old = [self._tasks.get(name) for name in task_names(saved.partitions)]
        # The broker may have lost some checkpoints permanently.
        valid = [
            task if task and Assignment.of(task.saved).partitions == saved.partitions else None
            for task in old
        ]
        offsets = [task and task.definition.offset(task.checkpoints.state.parts) for task in valid]
        start = None
        earlier: list[EarlierAssignment] = []
        if any(offset is not None for offset in offsets):
            known = completed(self._with_beginning(offsets))
            start = common_offset(known)
            carried = {
                older.epoch: older for task in valid if task for older in Assignment.of(task.saved).earlier
            }
            earlier = self._usable(
                [*carried.values(), EarlierAssignment.of(saved.epoch, known, start)], start, change
            )
        if self._first.has_state:
            _log.warning(
                "%s rebuilds its state, because its keys are partitioned differently",
                self._options.name,
            )
        letters = await asyncio.to_thread(self._spread_letters)
        missed = self._spread_missed(dict(zip(task_names(saved.partitions), offsets, strict=True)))
        successors = [self._tasks[name].checkpoints.producer for name in self._declared]
        plan: dict[str, _PendingParts] = {}
        for name, task in self._tasks.items():
            is_declared = name in self._declared
            assignment = Assignment(
                self._epoch, change.partitions, self._rules, earlier if is_declared else []
            )
            offset = None
            if start and is_declared:
                filters = {} if self._partitioner is None else self._partitioner.filters(int(name))
                offset = replace(reduced(start, filters), missed=missed.get(name, 0))
            previous = [earlier_task.saved for earlier_task in valid if earlier_task and is_declared]
            parts = await task.definition.hand_over(
                self._context, task.checkpoints, NewOffset(offset, previous)
            )
            await task.definition.end_outputs(self._context, task.checkpoints, successors)
            parts |= AppliedCommands.inherited(previous).parts
            plan[name] = _PendingParts(
                self._epoch, parts | assignment.parts | letters.get(name, {}), keeps_rest=False
            )
        return plan

    def _spread_missed(self, offsets: Mapping[str, ReaderOffset | None]) -> dict[str, int]:
        """Return the missed events of each declared task, so that the consumer's total stays the same."""
        missed = {name: offset.missed for name, offset in offsets.items() if offset}
        were_filtered = any(offset and offset.partitions for offset in offsets.values())
        total = sum(missed.values()) if were_filtered else max(missed.values(), default=0)
        first, *others = self._declared
        if self._partitioner is not None and self._partitioner.filtered:
            total -= sum(missed.get(name, 0) for name in others)
        return missed | {first: max(0, total)}

    def _with_beginning(self, offsets: Sequence[ReaderOffset | None]) -> list[ReaderOffset]:
        """Give an offset to the partitions that have none yet."""
        if self._options.start.kind in ("last", "seq"):
            beginning = common_offset(completed([offset for offset in offsets if offset is not None]))
        else:
            beginning = ReaderOffset(since_ns=self._options.reading().since_ns)
        return [beginning if offset is None else offset for offset in offsets]

    def _usable(
        self, candidates: Iterable[EarlierAssignment], start: ReaderOffset, change: AssignmentChange
    ) -> list[EarlierAssignment]:
        """Return the earlier assignments that the new partitions need.

        :raises WiringError: if a pipeline needs one whose keys this version cannot compute
        """
        needed = [
            replace(older, rules={**change.moved, **older.rules})
            for older in candidates
            if not older.is_passed(start)
        ]
        usable = [
            older for older in needed if change.partitions and not any(map(is_function, older.rules.values()))
        ]
        if len(usable) == len(needed):
            return usable
        name = self._options.name
        why = (
            "its partitions have stopped at different offsets, and this version does not have their `key_by`"
        )
        if self._first.has_state:
            raise WiringError(
                f"{name} cannot continue without processing events twice: {why}",
                fix="deploy the earlier `key_by` with partitions=1,"
                " wait until its lag is 0, and deploy this version again",
                item="key_by",
            )
        _log.warning(
            "%s resumes from the offset of its slowest partition, and processes some events again: %s",
            name,
            why,
        )
        return usable

    def _spread_letters(self) -> dict[str, dict[str, bytes]]:
        """Return the part with the dead letters of each declared task."""
        routes = self._first.inputs
        now_ms = self._context.me.clock.now_ms
        stores = [DeadLetters(routes, {}, None, now_ms) for _ in self._declared]
        for name, task in self._tasks.items():
            if set(task.saved) <= {ASSIGNMENT}:
                continue
            own = DeadLetters(routes, task.checkpoints.state.parts, None, now_ms)
            for letter in own.find():
                if letter.is_shared and self._partitioner is not None:
                    for store in stores:
                        store.copy(own, letter)
                else:
                    number = self._partition_of(own, letter)
                    number = (int(name) if name.isdigit() else 0) if number is None else number
                    stores[number % len(stores)].copy(own, replace(letter, is_shared=False))
        return {name: store.whole_parts() for name, store in zip(self._declared, stores, strict=True)}

    def _partition_of(self, store: DeadLetters, letter: DeadLetterRecord) -> int | None:
        if self._partitioner is None or (event := store.event_of(letter)) is None:
            return None
        item = converted_item(event, store.description_of(letter))
        if item.unusable and self._partitioner.is_shared(event.route):
            return None
        number = self._partitioner.partition_of(item.events[0])
        return number if isinstance(number, int) else None
