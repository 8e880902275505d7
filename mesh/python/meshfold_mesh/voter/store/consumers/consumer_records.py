"""The tasks of all consumers in the control log, and their pending commands.

| key below `durable/` | record |
|---|---|
| `consumer/NAME NODE TASK` | a `TaskRecord`. NODE's disk has the checkpoint; empty with failover |
| `command/NAME NODE TASK` | the command that it has not applied yet |
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from meshfold_consensus.elections import PREFIX as ELECTIONS
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.consumers.options import PARTITIONS_MAX
from meshfold_mesh.consumers.partitions.assignment import task_names
from meshfold_mesh.durable.entry import ProducerId
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.authorization import administers
from meshfold_mesh.member.consumer_names import (
    TaskName,
    allow_running,
    consumer_pattern,
    may_list_consumer,
)
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.access import StoredObject
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.closed_periods import CONSUMER_CLOSE, ClosedPeriod, ClosePeriod
from meshfold_mesh.protocol.consumers import (
    CONSUMER_CANCEL,
    CONSUMER_COMMAND,
    CONSUMER_COMMAND_RECORD,
    CONSUMER_LIST,
    CONSUMER_MOVE,
    CONSUMER_PENDING,
    CONSUMER_PRODUCER,
    CONSUMER_REGISTER,
    CONSUMER_TASKS,
    CONSUMER_UNREGISTER,
    TASK_PROGRESS,
    CommandEffects,
    ConsumerCommand,
    ConsumerName,
    FindProducer,
    InputCount,
    ListedTask,
    ListTasks,
    MoveTask,
    PendingCommand,
    PendingQuery,
    ProducingTask,
    RegisterTask,
    SetTasks,
    SubmitCommand,
    TaskPage,
    command_name,
)
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX
from meshfold_mesh.protocol.partition import Partition
from meshfold_mesh.protocol.producer_groups import consumer_group
from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.protocol.succession import CONSUMER_INHERIT, InheritedTask, InheritTask, replaced_tags
from meshfold_mesh.rpc.request_work import RequestWork
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.state.rules_log import RulesLog
from meshfold_mesh.voter.state.successions import was_stolen
from meshfold_mesh.voter.store.catalog.listing import StoredRoutes
from meshfold_mesh.voter.store.catalog.record_quotas import RecordQuotas
from meshfold_mesh.voter.store.catalog.store_catalog import (
    PREFIX,
    TASK_RECORD,
    StoreCatalog,
    TaskRecord,
    task_key,
)
from meshfold_mesh.voter.store.consumers.closed_times import ClosedTimes, reopens
from meshfold_mesh.voter.store.consumers.command_checks import require_closable, require_support
from meshfold_mesh.voter.store.consumers.sole_pipelines import SolePipelines
from meshfold_mesh.voter.store.consumers.task_records import continued, stored_count
from meshfold_security import Identity

__all__ = ("ConsumerRecords",)

TASKS: Final = f"{PREFIX}consumer/"
COMMANDS: Final = f"{PREFIX}command/"
#: A page ends with the record that exceeds this size.
PAGE_BYTES: Final = 96 * 1024
#: The work units for each input of a task that is registered or listed.
INPUT_WORK: Final = 20
#: The work units for checking whether a member may list a task.
SCAN_WORK: Final = 5

_States = dict[tuple[str, Partition | None], RouteState | None]


def _has_moved(value: bytes) -> bool:
    """Return whether a record belongs to a checkpoint that was moved off a disk.

    Such a record only names the producer of earlier outputs.
    """
    record = TASK_RECORD.decode(value)
    return record.is_removed and not record.token


class ConsumerRecords:
    """Serves the queries about consumers on the leading voter.

    :param fingerprint: that of the mesh
    :param on_rewound: is called when the rewind of a task has ended
    :param is_behind: returns `StreamMonitor.is_behind` for the address of a route
    :param count_until_now: waits briefly until the stored entries of some routes are counted
    """

    def __init__(
        self,
        *,
        fingerprint: str,
        trust: MeshTrust,
        audit: AuditLog,
        handlers: Handlers,
        log: RaftLog,
        rules: RulesLog,
        quotas: RecordQuotas,
        stored: StoredRoutes,
        catalog: StoreCatalog,
        on_rewound: Callable[[], object],
        is_behind: Callable[[str], bool],
        count_until_now: Callable[[Sequence[str]], Awaitable[None]],
        request_work: RequestWork,
        format_level: Callable[[], int],
    ) -> None:
        self._format_level = format_level
        self._is_behind = is_behind
        self._count_until_now = count_until_now
        self._fingerprint = fingerprint
        self._trust = trust
        self._book = trust.book
        self._audit = audit
        self._log = log
        self._rules = rules
        self._quotas = quotas
        self._stored = stored
        self._catalog = catalog
        self._on_rewound = on_rewound
        self._request_work = request_work
        self._changing_commands = asyncio.Lock()
        self._sole = SolePipelines(trust, log, catalog)
        self._closed = ClosedTimes(log)
        handlers.serve(CONSUMER_CLOSE, self._close, lookup=self._lookup)
        handlers.serve(CONSUMER_REGISTER, self._register)
        handlers.serve(CONSUMER_PENDING, self._pending)
        handlers.serve(CONSUMER_INHERIT, self._inherit)
        handlers.serve(CONSUMER_TASKS, self._set_tasks)
        handlers.serve(CONSUMER_MOVE, self._move)
        handlers.serve(CONSUMER_LIST, self._list)
        handlers.serve(CONSUMER_COMMAND, self._submit, lookup=self._lookup)
        handlers.serve(CONSUMER_CANCEL, self._cancel, lookup=self._lookup)
        handlers.serve(CONSUMER_UNREGISTER, self._unregister, lookup=self._lookup)
        handlers.serve(CONSUMER_PRODUCER, self._find_producer)

    def _encoded(self, record: TaskRecord) -> bytes:
        return TASK_RECORD.encode(record, self._format_level())

    def _command(self, key: str) -> ConsumerCommand | None:
        saved = self._log.state.values.get(COMMANDS + key)
        return None if saved is None else CONSUMER_COMMAND_RECORD.decode(saved.value)

    async def _put_command(self, key: str, command: ConsumerCommand) -> None:
        await self._log.put(COMMANDS + key, CONSUMER_COMMAND_RECORD.encode(command, self._format_level()))

    async def _values(self, prefix: str) -> dict[str, bytes]:
        """Return the records whose keys begin with `prefix`, in key order."""
        # Proves that this voter leads, and has every record.
        await self._log.get(TASKS)
        saved = self._log.state.snapshot(TASKS + prefix)
        return {key.removeprefix(TASKS): saved[key].value for key in sorted(saved)}

    def _checked(self, sender: Identity, query: RegisterTask) -> TaskRecord:
        name = TaskName(query.name, query.task)
        consumer_pattern(name.consumer)
        progress = TASK_PROGRESS.decode_untrusted(query.progress, "format")
        self._request_work.add(sender, INPUT_WORK * (len(progress.inputs) + len(progress.ordered_inputs)))
        for route in progress.ordered_inputs:
            # A rewind parses them.
            Address.parse(route)
        inputs = [
            msgspec.structs.replace(count, route=Address.parse(count.route).text) for count in progress.inputs
        ]
        group = consumer_group(self._fingerprint, name.consumer) if query.token else b""
        return TaskRecord(
            name=name.consumer,
            task=name.task,
            kind=query.kind,
            token=query.token,
            node=sender.name,
            node_id=sender.tag.hex(),
            producer=ProducerId.of_task(name, group).producer(sender.tag),
            progress=msgspec.structs.replace(progress, inputs=inputs),
            resume=b"" if query.token else query.resume,
        )

    def _continued(self, key: str, record: TaskRecord, replaced: Sequence[bytes] = ()) -> TaskRecord:
        saved = self._log.state.values.get(TASKS + key)
        known = record if saved is None else TASK_RECORD.decode(saved.value)
        return continued(known, record, self._command(key), replaced)

    async def _register(self, sender: Identity, query: RegisterTask) -> PendingCommand:
        record = self._checked(sender, query)
        key = task_key(record.name, "" if record.token else record.node, record.task)
        known = await self._log.get(TASKS + key)
        previous = None if known is None else TASK_RECORD.decode(known.value)
        if previous is not None and previous.token > record.token and not self._has_newest_lease(record):
            # Another node has taken over.
            return PendingCommand(None)
        was_rewound = key in self._catalog.rewound_tasks
        # Local inputs were lost with the predecessor's disk.
        record = self._continued(key, record, replaced_tags(sender) if query.sole_outputs else ())
        value = self._encoded(record)
        if known is None or known.value != value:
            self._request_work.add(sender, INPUT_WORK * len(query.sole_outputs))
            with (
                self._sole.admitted(record, previous, query.sole_outputs),
                self._quotas.reserved((f"consumer/{key}", value)),
            ):
                await self._log.put(TASKS + key, value)
        async with self._changing_commands:
            if record.token:
                await self._remove_invented(record)
            command = self._command(key)
            if command is not None and command.id == record.progress.command.id:
                await self._closed.record_applied(key, command)
                await self._log.delete(COMMANDS + key)
                command = None
            closed_ns = self._closed.of(key, command)
        if was_rewound and not record.may_supersede:
            self._on_rewound()
        if command is not None and not command.is_forward:
            expired_ns = self._expired_ns(sender, [parse_address(route) for route in record.routes])
            command = msgspec.structs.replace(command, end_ns=time.time_ns(), expired_ns=expired_ns)
        return PendingCommand(
            command,
            closed_ns=closed_ns,
            former_producers=self._catalog.former_producers(key),
        )

    def _is_retired(self, record: TaskRecord) -> bool:
        """Return whether the node that has last reported a task is retired."""
        return self._trust.is_retired_tag(bytes.fromhex(record.node_id))

    async def _remove_invented(self, running: TaskRecord) -> None:
        """Remove the tasks that retired nodes have registered, and that a running version does not have."""
        tasks = {running.task, *task_names(min(running.progress.partitions, PARTITIONS_MAX))}
        prefix = task_key(running.name, "", "")
        for key, saved in self._log.state.snapshot(TASKS + prefix).items():
            if key.removeprefix(TASKS + prefix) not in tasks and self._is_retired(
                other := TASK_RECORD.decode(saved.value)
            ):
                await self._remove(key.removeprefix(TASKS), other, running.token)

    def _has_newest_lease(self, record: TaskRecord) -> bool:
        """Return whether the election of a task has issued no later token. A higher one is then forged."""
        lease = self._log.state.values.get(ELECTIONS + TaskName(record.name, record.task).election)
        return lease is not None and lease.version == record.token

    def _retired_runners(self, consumer: str) -> int:
        return sum(map(self._trust.is_retired, self._catalog.runners(consumer)))

    def _expired_ns(self, reader: Identity, inputs: Sequence[Address]) -> int:
        times_ns = (
            self._stored.expired_ns(address, self._book.opens_since(reader.tag, action, address) * 10**6)
            for address in inputs
            for action in (Action.META_READ, Action.PAYLOAD_OPEN)
        )
        return max(times_ns, default=0)

    async def _pending(self, sender: Identity, query: PendingQuery) -> PendingCommand:
        key = task_key(query.name, "" if query.failover else sender.name, query.task)
        await self._log.get(COMMANDS + key)
        retired = self._retired_runners(query.name) if query.failover else 0
        if (command := self._command(key)) is None or command.is_downstream:
            return PendingCommand(None, retired_runners=retired)
        saved = self._log.state.values.get(TASKS + key)
        inputs = [] if saved is None else list(map(parse_address, TASK_RECORD.decode(saved.value).routes))
        command = msgspec.structs.replace(command, expired_ns=self._expired_ns(sender, inputs))
        return PendingCommand(command, retired_runners=retired)

    async def _inherit(self, sender: Identity, query: InheritTask) -> InheritedTask:
        key = task_key(query.name, "" if query.failover else sender.name, query.task)
        saved = await self._log.get(TASKS + key)
        known = None if saved is None else TASK_RECORD.decode(saved.value)
        if known is None or known.is_removed or bytes.fromhex(known.node_id) not in replaced_tags(sender):
            return InheritedTask()
        if not was_stolen(self._log, bytes.fromhex(known.node_id)):
            return InheritedTask(known.resume if known.kind == query.kind else b"")
        if not query.failover:
            return InheritedTask()
        # Its results keep their producer, so only a rewind can tell them from those of the thief.
        command_id = f"stolen {known.node_id}"
        if (pending := self._command(key)) is None or pending.time_ns or not reopens(pending):
            consumer = ConsumerName(query.name)
            if pending is not None and pending.id != command_id:
                await self._cancel(sender, consumer)
            since_ns = self._closed.of(key) or None
            await self._submit(sender, SubmitCommand(consumer, command_id, "seek_backward", since_ns))
        return InheritedTask(is_untrusted=True)

    async def _set_tasks(self, sender: Identity, query: SetTasks) -> Empty:
        values = await self._values(task_key(query.name, "", ""))
        async with self._changing_commands:
            if (waiting := next(filter(self._command, values), None)) is not None:
                command = self._log.state.values[COMMANDS + waiting].value
                keys = {task_key(query.name, "", task): task for task in query.tasks}
                await self._add_placeholders(sender, TASK_RECORD.decode(values[waiting]), keys)
                for key in keys:
                    await self._log.put(COMMANDS + key, command)
            for key, value in values.items():
                record = TASK_RECORD.decode(value)
                if record.task not in query.tasks and record.token < query.token:
                    await self._remove(key, record, query.token)
        return NOTHING

    async def _add_placeholders(self, sender: Identity, like: TaskRecord, tasks: Mapping[str, str]) -> None:
        """Add a record for each task that has never run.

        Its command then counts towards a quota, and can be removed.

        :param tasks: the task names by key
        """
        records = {
            key: msgspec.structs.replace(
                like,
                task=task,
                token=1,
                node=sender.name,
                node_id=sender.tag.hex(),
                producer=b"",
                is_removed=True,
            )
            for key, task in tasks.items()
            if TASKS + key not in self._log.state.values
        }
        with self._quotas.reserved(
            *((f"consumer/{key}", self._encoded(record)) for key, record in records.items())
        ):
            for key, record in records.items():
                await self._log.put(TASKS + key, self._encoded(record))

    async def _remove(self, key: str, record: TaskRecord, token: int) -> None:
        if not record.is_removed:
            removed = msgspec.structs.replace(record, token=token, is_removed=True)
            await self._log.put(TASKS + key, self._encoded(removed))
        if self._command(key) is not None:
            await self._log.delete(COMMANDS + key)

    async def _move(self, sender: Identity, query: MoveTask) -> Empty:
        name = query.task.name
        token = query.task.token
        to_disk = query.to == "disk"
        record = self._checked(sender, msgspec.structs.replace(query.task, token=0 if to_disk else token))
        async with self._changing_commands:
            at_broker = await self._values(task_key(name, "", ""))
            on_disk = await self._values(task_key(name, sender.name, ""))
            earlier = at_broker if to_disk else on_disk
            if query.to != "nowhere":
                if any(TASK_RECORD.decode(value).token > token for value in at_broker.values()):
                    # Another node has taken over, so the changelog rejects the sender.
                    return NOTHING
                key = task_key(name, sender.name if to_disk else "", record.task)
                record = self._continued(key, record)
                with self._quotas.reserved((f"consumer/{key}", self._encoded(record))):
                    await self._log.put(TASKS + key, self._encoded(record))
                if (command := next(filter(None, map(self._command, earlier)), None)) is not None:
                    await self._put_command(key, command)
            places = task_key(name, sender.name, ""), task_key(name, "", "")
            await self._closed.move(*(reversed(places) if to_disk else places))
            for key, value in earlier.items():
                await self._remove(key, TASK_RECORD.decode(value), token if to_disk else 0)
        return NOTHING

    def has_task(self, name: TaskName) -> bool:
        """Return whether a task with failover has run, and its consumer still has it."""
        saved = self._log.state.values.get(TASKS + task_key(name.consumer, "", name.task))
        return saved is not None and not TASK_RECORD.decode(saved.value).is_removed

    def _may_list(self, sender: Identity, record: TaskRecord) -> bool:
        return may_list_consumer(self._book, sender, record.name, record.routes)

    async def _list(self, sender: Identity, query: ListTasks) -> TaskPage:
        tasks: list[ListedTask] = []
        size_bytes = 0
        states: _States = {}
        # An administrator lists the tasks of all members, and must not be throttled for what they register.
        payer = None if administers(self._book, sender) else sender
        values = await self._values(query.name and f"{query.name} ")
        if payer is not None:
            await self._request_work.throttle(payer, SCAN_WORK * len(values))
        for key, value in values.items():
            if (
                key > query.after
                and not (record := TASK_RECORD.decode(value)).is_removed
                and self._may_list(sender, record)
            ):
                tasks.append(self._listed(key, record, await self._stored_counts(payer, record, states)))
                size_bytes += len(value)
                if len(tasks) == PAGE_ROUTES_MAX or size_bytes >= PAGE_BYTES:
                    return TaskPage(tasks, key)
        return TaskPage(tasks, "")

    async def all(self) -> list[ListedTask]:
        """Return all tasks, for this voter itself. It raises the errors of `ControlLog.get`."""
        tasks: list[ListedTask] = []
        states: _States = {}
        for key, value in (await self._values("")).items():
            if not (record := TASK_RECORD.decode(value)).is_removed:
                tasks.append(self._listed(key, record, await self._stored_counts(None, record, states)))
                await asyncio.sleep(0)
        return tasks

    async def _stored_counts(
        self, payer: Identity | None, record: TaskRecord, states: _States
    ) -> list[InputCount]:
        """Return `ListedTask.stored`.

        :param states: a cache by pattern. A route matches only a few patterns, which bounds the cost
        """
        counts: list[InputCount] = []
        if payer is not None:
            await self._request_work.throttle(payer, INPUT_WORK * len(record.routes))
        for passed in record.progress.inputs:
            address = Address.parse(passed.route)
            key = address.pattern, passed.partition
            if key not in states:
                if payer is not None:
                    await self._stored.charge(payer, address)
                states[key] = self._stored.state(address.text, partition=passed.partition)
            if (state := states[key]) is not None:
                counts.append(stored_count(passed, state))
        return counts

    def _listed(self, key: str, record: TaskRecord, stored: list[InputCount]) -> ListedTask:
        return ListedTask(
            name=record.name,
            task=record.task,
            kind=record.kind,
            failover=bool(record.token),
            node=record.node,
            producer=record.producer,
            progress=record.progress,
            command=self._command(key),
            stored=stored,
            may_fail_over=self._may_fail_over(record),
            is_retired=self._is_retired(record),
            is_voter_behind=any(map(self._is_behind, record.routes)),
            closed_ns=self._closed.of(key),
        )

    def _may_fail_over(self, record: TaskRecord) -> bool:
        """A stopped node may not have received the grant for its role yet."""
        held = self._book.grants_of(bytes.fromhex(record.node_id))
        return self._rules.lets_run(record.node, record.name) or any(
            allow_running(grant.capabilities, record.name) for grant in held
        )

    def _states(self, inputs: Sequence[InputCount]) -> Iterator[tuple[InputCount, RouteState]]:
        for passed in inputs:
            if (state := self._stored.state(passed.route, partition=passed.partition)) is not None:
                yield passed, state

    async def _find_producer(self, sender: Identity, query: FindProducer) -> ProducingTask:
        for value in (await self._values("")).values():
            if query.producer in value and (record := TASK_RECORD.decode(value)).producer == query.producer:
                task = TaskName(record.name, record.task).text if self._may_list(sender, record) else ""
                return ProducingTask(record.node, record.node_id, task)
        return ProducingTask()

    async def _lookup(self, query: SubmitCommand | ClosePeriod | ConsumerName) -> StoredObject:
        consumer = query if isinstance(query, ConsumerName) else query.consumer
        if not consumer.node:
            return StoredObject(has_failover=True)
        return StoredObject(_inputs_of(await self._tasks_of(consumer)), unknown=_unknown(consumer))

    async def _tasks_of(self, consumer: ConsumerName) -> dict[str, TaskRecord]:
        values = await self._values(task_key(consumer.name, consumer.node, ""))
        if not values:
            raise _unknown(consumer)
        return {key: TASK_RECORD.decode(value) for key, value in values.items()}

    async def _controlled(
        self, sender: Identity, consumer: ConsumerName, action: str, *, is_dry_run: bool = False
    ) -> dict[str, TaskRecord]:
        """Return the tasks of a consumer by their keys, and audit the command."""
        records = await self._tasks_of(consumer)
        if not is_dry_run:
            short = next((Address.parse(route).short for route in _inputs_of(records)), "")
            detail = f"{consumer.name} {consumer.node}".strip()
            self._audit.record(sender.name, f"{action} consumer", short, True, detail)
        return records

    async def _submit(self, sender: Identity, query: SubmitCommand) -> CommandEffects:
        records = await self._controlled(
            sender, query.consumer, command_name(query.action), is_dry_run=query.is_dry_run
        )
        readers = {key: record for key, record in records.items() if not record.is_removed}
        name = query.consumer.name
        if query.action != "skip" and not query.is_dry_run:
            # The command applies to all that was stored before it.
            await self._count_until_now(
                [route for route in _inputs_of(records) if self._stored.state(route) is not None]
            )
        async with self._changing_commands:
            for key, record in readers.items():
                require_support(record.kind, query)
                waiting = self._command(key)
                if waiting and waiting.id != query.id:
                    raise WiringError(
                        f"the consumer {name} has not applied the command {command_name(waiting.action)} yet",
                        fix="start it if it is stopped; or cancel that command with"
                        " `meshfold consumer cancel`",
                        item=name,
                    )
            # Nothing is awaited, so all partitions get the same end of the inputs.
            commands = {key: self._resolved(query, record) for key, record in readers.items()}
            for key, command in () if query.is_dry_run else commands.items():
                await self._put_command(key, command)
        ordered = {own for task in readers.values() for own in task.progress.ordered_inputs}
        return CommandEffects(any(self._stored.predates_loss(parse_address(route)) for route in ordered))

    def _resolved(self, query: SubmitCommand, record: TaskRecord) -> ConsumerCommand:
        whole = self._states([InputCount(route) for route in record.routes])
        end_ns = max((state.newest.time_ns + 1 for _, state in whole), default=0)
        now_ms = time.time_ns() // 10**6
        if query.time_ns is not None or not whole:
            # The voters may not have counted the newest entries yet, and never count those of a local route.
            end_ns = max(end_ns, time.time_ns())
        stored = [stored_count(passed, state) for passed, state in self._states(record.progress.inputs)]
        return ConsumerCommand(
            query.id, query.action, end_ns, query.event, stored, now_ms, query.time_ns, limits=query.limits
        )

    async def _close(self, sender: Identity, query: ClosePeriod) -> ClosedPeriod:
        records = await self._controlled(sender, query.consumer, "close")
        async with self._changing_commands:
            tasks = [(own, self._command(key)) for key, own in records.items() if not own.is_removed]
            require_closable(query, tasks)
            return ClosedPeriod(await self._closed.close(next(iter(records)), query.until_ns))

    async def _cancel(self, sender: Identity, query: ConsumerName) -> Empty:
        records = await self._controlled(sender, query, "cancel the command of")
        async with self._changing_commands:
            for key in records:
                await self._log.delete(COMMANDS + key)
        return NOTHING

    async def _unregister(self, sender: Identity, query: ConsumerName) -> Empty:
        forgotten = await self._controlled(sender, query, "unregister")
        moved = [key for key, value in (await self._values(f"{query.name} ")).items() if _has_moved(value)]
        for key in dict.fromkeys([*forgotten, *moved]):
            await self._closed.remove(key)
            await self._log.delete(COMMANDS + key)
            await self._log.delete(TASKS + key)
        return NOTHING


def _unknown(consumer: ConsumerName) -> WiringError:
    fix = "`meshfold consumer ls` lists all"
    return WiringError(f"there is no consumer {consumer.name}", fix=fix, item=consumer.name)


def _inputs_of(records: Mapping[str, TaskRecord]) -> list[str]:
    return sorted({route for record in records.values() for route in record.routes})
