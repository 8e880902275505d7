"""The control log, replicated across the voters with Raft.

An entry is committed once a majority of the voters has it on disk. This module drives the Raft state machine,
which is written in Rust. A single task persists the state machine's changes, then sends its messages and
applies the committed entries. Messages that do not depend on new durable state, such as heartbeats, are sent
immediately and never wait for the disk.

If a voter's disk is full, the voter stops sending, retries the write, and rejoins the group once it succeeds.
If the disk fails in a way that leaves its content unknown, the voter stops permanently: `ended` raises the
error, and the voter must be restarted.

A single voter is a group of one and forms its own majority. It needs no ticks, waits for its disk without a
timeout, and can still serve reads while the disk is full. A simpler log for that case would need a second
layout of files and a converter, and the tests of a laptop would no longer test a plant.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from meshfold_consensus.adaptive_timeout import AdaptiveTimeout
from meshfold_consensus.commands import Command, Op
from meshfold_consensus.disk import Disk, OsDisk
from meshfold_consensus.key_value_store import KeyValueStore
from meshfold_consensus.log_store import LogStore, Owner
from meshfold_consensus.raft_disk import open_raft, pack, persist, unpack
from meshfold_consensus.timing import LAN, RaftTiming
from meshfold_consensus.wal import Kind
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import (
    ConfigError,
    MeshfoldError,
    NoQuorum,
    NotLeader,
    StoreUnavailable,
)
from meshfold_core.logs import get_logger
from meshfold_core.model.clocks import SystemClock
from meshfold_core.ports.clock import Clock
from meshfold_core.ports.control_log import Change, LogStatus, Versioned
from meshfold_native import Raft, RaftReady

__all__ = ("RaftLog", "RaftTransport")

#: How many commands and reads are processed at the same time. Further callers wait.
WAITING_MAX: Final = 1024
#: How long a command or a read waits for a majority before it fails with `NoQuorum`.
WAIT_S: Final = 5.0
COMPACT_BYTES: Final = 4 * 1024 * 1024
#: The size of the keys and values that `put_many` joins in one entry.
BATCH_BYTES: Final = 256 * 1024
RETRY_S: Final = 0.02
#: When the leader is gone, the first voter waits this long before it requests votes, so that the others can
#: detect the failure too. Each further voter waits `TURN_S` longer, which avoids a split vote.
NOTICE_S: Final = 0.015
TURN_S: Final = 0.08
#: Time between two attempts to write to a full disk.
DISK_RETRY_S: Final = 1.0
#: How long a voter may know no leader before it reports a problem. An election or two take less time.
LEADERLESS_NS: Final = 5_000_000_000

logger = get_logger("meshfold.consensus")


class RaftTransport(Protocol):
    """Sends messages to other voters. Messages may be lost. The receiver passes them to `RaftLog.receive`."""

    def send(self, to: int, data: bytes) -> None:
        """Send one message to the voter with the id `to`, without blocking."""
        ...


class _NullTransport:
    """The transport of a single voter, which has no peers."""

    def send(self, to: int, data: bytes) -> None:
        """Drop the message."""


class _Round(NamedTuple):
    """A heartbeat round and the earliest time at which it was sent.

    It also covers all rounds since the entry before it.
    """

    number: int
    since_ns: int


class RaftLog:
    """One voter's replica of the control log, a linearizable key-value store replicated with Raft.

    A write returns once a majority of the voters has it on disk. Only the leader serves reads and writes. The
    other voters raise `NotLeader`, which names the leader if it is known. This class implements
    `meshfold.core.ports.ControlLog`.
    """

    def __init__(
        self,
        directory: Path,
        store: LogStore,
        raft: Raft,
        *,
        group: str,
        names: Callable[[int], str],
        wire: RaftTransport,
        clock: Clock,
        timing: RaftTiming,
    ) -> None:
        self._directory = directory
        self._store = store
        self._raft = raft
        self._group = group
        self._names = names
        self._wire = wire
        self._clock = clock
        self._timing = timing
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="meshfold-raft")
        #: the state that results from the committed commands
        self.state = KeyValueStore()
        #: Entered for each command until it is applied. It raises an error to reject the command.
        self.admit: Callable[[Command], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
        #: the term of the last entry that was applied
        self._applied_term = 0
        #: number of rejected messages by reason
        self.rejected: dict[str, int] = {}
        #: waiting callers by the index of their entry; all entries are of one term
        self._commands: dict[int, asyncio.Future[int | None]] = {}
        self._commands_term = 0
        self._reads: dict[int, asyncio.Future[int]] = {}
        self._contexts = 0
        self._concurrency = asyncio.Semaphore(WAITING_MAX)
        self._input = asyncio.Event()
        self._changed = asyncio.Event()
        self._rounds: deque[_Round] = deque()
        self._last_tick_ns = self._led_ns = clock.now()[1]
        self._timeout = AdaptiveTimeout(timing)
        #: after a failed compaction: the length of the log at which the next one is tried
        self._compact_at = 0
        #: why the disk cannot be written at the moment
        self._disk_error: str | None = None
        self._failure: MeshfoldError | None = None
        self._ended = asyncio.Event()
        self._closed = False
        self._scope: Scope | None = None

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        group: str = "control",
        node: int,
        names: Callable[[int], str],
        founders: Sequence[int] | None,
        wire: RaftTransport,
        clock: Clock,
        seed: int,
        timing: RaftTiming | None = None,
        disk: Disk | None = None,
    ) -> RaftLog:
        """Open this voter's log. Call `start` afterwards to join the group.

        :param directory: the folder of the log, which is created if it does not exist
        :param group: the name of the Raft group, as shown in errors and in `status`
        :param node: the id of this voter, a positive 64-bit integer
        :param names: maps the id of a voter to its name
        :param founders: the ids of the initial voters if this node is one of them, or None if it joins an
            existing group
        :param wire: the transport that sends messages to the other voters
        :param seed: the seed of the randomized election timeouts. Give each voter a different one
        :param timing: the heartbeat interval and the election timeouts. None uses the defaults
        :param disk: the disk to use. None uses the file system
        :raises ConfigError: if the folder cannot be used, belongs to another voter or group, or is open in
            another process
        :raises StoreDamaged: if entries that this voter acknowledged are damaged. The error explains how to
            recover
        """
        times = timing or RaftTiming()
        owner = Owner(node, founders, names)
        store = LogStore(directory, disk or OsDisk(directory, names(node)), owner=owner)
        try:
            raft = open_raft(store, node, founders, times, seed)
            log = cls(directory, store, raft, group=group, names=names, wire=wire, clock=clock, timing=times)
            if store.snapshot is not None:
                log.state.load(unpack(store.snapshot)[1])
        except OSError as error:
            store.close()
            raise ConfigError(
                f"cannot use the control log in {directory}: {error.strerror}", item=str(directory)
            ) from error
        except BaseException:
            store.close()
            raise
        return log

    @classmethod
    def alone(cls, directory: Path, *, disk: Disk | None = None) -> RaftLog:
        """Open and start a log whose only voter is this process, for example in a test.

        Call this in a running event loop, and `close` the log when you are done. Raises the same errors as
        `open`.

        :param directory: the folder of the log; it is created if it does not exist
        :param disk: the disk to use; None uses the file system
        """
        log = cls.open(
            directory,
            node=1,
            names="voter-{}".format,
            founders=(1,),
            wire=_NullTransport(),
            clock=SystemClock(),
            seed=1,
            disk=disk,
        )
        log.start()
        return log

    def start(self) -> None:
        """Start participating in the group. This must be called in a running event loop."""
        self._last_tick_ns = self._clock.now()[1]
        self._scope = Scope(f"log {self._group}", on_failure=self._on_failure)
        self._scope.spawn("ticking", self._tick())
        self._scope.spawn("writing", self._process_ready())
        self._input.set()

    def _on_failure(self, name: str, error: BaseException) -> None:
        self._end(self._no_quorum(f"this voter stopped after an unexpected error: {error!r}"))

    def allow(self, nodes: Sequence[int]) -> None:
        """Accept messages from these nodes, even if the log does not name them as members yet.

        Pass the voters, and the nodes that are about to become voters.
        """
        self._raft.allow(nodes)

    async def replace_leader(self) -> None:
        """Start an election without waiting for the timeout, because the leader is known to be down.

        A false report is safe. Voters that still hear from the leader ignore the pre-vote, and a new leader
        always waits for the old leader's leases to expire.
        """
        raft = self._raft
        gone = self.leader
        term = self._raft.term
        others = [voter for voter in raft.members[0] if voter != gone]
        if gone is None or raft.id not in others:
            return
        raft.forget_leader()
        await asyncio.sleep(NOTICE_S + TURN_S * others.index(raft.id))
        if self._is_participating and raft.term == term:
            raft.pre_vote()
            self._react()

    def has_members(self, voters: Sequence[int], learners: Sequence[int] = ()) -> bool:
        """Return whether the latest configuration has exactly these members and no change is in progress."""
        return self._raft.members == (sorted(voters), [], sorted(learners))

    def receive(self, data: bytes, sender: int) -> str | None:
        """Process a message from an authenticated sender.

        Returns None, or the reason if the message was rejected. Rejected messages are counted in `rejected`.
        """
        if not self._is_participating:
            return None
        self._detect_stall()
        reason = self._raft.step(data, sender)
        if reason is not None:
            self.rejected[reason] = self.rejected.get(reason, 0) + 1
        self._react()
        return reason

    @property
    def _is_participating(self) -> bool:
        return not self._closed and self._failure is None and self._disk_error is None

    @property
    def _is_alone(self) -> bool:
        """Whether this voter leads a group without other members. A full disk does not change that."""
        running = not self._closed and self._failure is None
        return running and self._raft.role == "leader" and self.has_members([self._raft.id])

    @property
    def _quorum_timeout_s(self) -> float | None:
        """How long a caller waits for a majority; None for no limit."""
        return None if self._is_alone else WAIT_S

    async def wait_for_peers(self) -> None:
        """Wait until the group has members other than this voter."""
        while self._is_alone:
            await self._changed.wait()

    def _react(self) -> None:
        """Handle the effects of an input that do not have to wait for the disk."""
        raft = self._raft
        leads = raft.role == "leader"
        self._record_round(leads)
        for to, data in raft.urgent():
            self._wire.send(to, data)
        if self._commands and not (leads and raft.term == self._commands_term):
            self._fail_waiters(
                self._commands, "this voter is no longer the leader; the entry may or may not be applied"
            )
        self._input.set()

    def _detect_stall(self) -> None:
        """Check whether this process was suspended for longer than an election timeout.

        If so, another voter may have become the leader, and this one must find out before it serves any
        request.
        """
        now_ns = self._clock.now()[1]
        late_ns = now_ns - self._last_tick_ns - self._timing.tick_ns
        if late_ns > self._timeout.election_ticks * self._timing.tick_ns:
            self._last_tick_ns = now_ns
            self._raft.stalled()

    async def _tick(self) -> None:
        while True:
            if self._is_alone:
                await self.wait_for_peers()
                self._last_tick_ns = self._led_ns = self._clock.now()[1]
            await asyncio.sleep(self._timing.tick_ms / 1000)
            now_ns = self._clock.now()[1]
            self._timeout.record(now_ns - self._last_tick_ns - self._timing.tick_ns, now_ns)
            self._detect_stall()
            self._last_tick_ns = now_ns
            if self._is_participating:
                self._raft.set_patience(self._timeout.election_ticks)
                self._raft.tick()
                self._react()
            if self.leader is not None:
                self._led_ns = now_ns

    async def _process_ready(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while True:
                await self._input.wait()
                self._input.clear()
                while (ready := self._raft.ready()) is not None:
                    if ready.entries or ready.snapshot is not None or ready.hard_state is not None:
                        await self._persist(loop, ready)
                    self._advance(ready)
                await self._compact(loop)
                changed = self._changed
                self._changed = asyncio.Event()
                changed.set()
        except OSError as error:
            self._end(
                StoreUnavailable(
                    f"the control log in {self._directory} cannot be written: {error.strerror or error}",
                    fix="restart this voter when its disk works again;"
                    " the group continues without it while the other voters form a majority",
                    path=str(self._directory),
                    because="unsure",
                )
            )
        except MeshfoldError as error:
            self._end(error)

    async def _persist(self, loop: asyncio.AbstractEventLoop, ready: RaftReady) -> None:
        """Write the changes to disk before messages that depend on them are sent.

        Retries while the disk is full.

        :raises OSError: if the disk failed and its content is unknown
        """
        while True:
            began_ns = self._clock.now()[1]
            try:
                await loop.run_in_executor(self._thread, persist, self._store, ready)
            except OSError as error:
                if self._store.poisoned is not None:
                    raise
                self._suspend(error.strerror or str(error))
                await asyncio.sleep(DISK_RETRY_S)
                continue
            now_ns = self._clock.now()[1]
            self._timeout.record(now_ns - began_ns, now_ns)
            if self._disk_error is not None:
                logger.warning("%s can be written again; this voter rejoins the group", self._directory)
                self._disk_error = None
                self._raft.stalled()
            return

    def _suspend(self, why: str) -> None:
        """Stop leading and voting until the disk can be written again. Its content is intact."""
        if self._disk_error is None:
            logger.warning(
                "%s cannot be written: %s; this voter is suspended until a retry succeeds",
                self._directory,
                why,
            )
            self._disk_error = why
            self._raft.stalled()
            self._fail_waiters(self._commands, f"{why}; the entry may or may not be applied")
            self._fail_waiters(self._reads, why)

    def _advance(self, ready: RaftReady) -> None:
        """Send messages, apply entries and complete waiting calls, now that the changes are durable."""
        for to, data in ready.messages:
            self._wire.send(to, data)
        if ready.snapshot is not None:
            self.state.load(unpack(pack(*ready.snapshot))[1])
        for index, term, kind, data in ready.committed:
            self._applied_term = term
            command = Command.decode(data) if kind == Kind.COMMAND else None
            result = self.state.apply(index, command)
            waiting = self._commands.pop(index, None)
            if waiting is not None and not waiting.done():
                waiting.set_result(result)
        for context, index in ready.reads:
            reading = self._reads.pop(context, None)
            if reading is not None and not reading.done():
                reading.set_result(index)
        for context in ready.reads_lost:
            reading = self._reads.pop(context, None)
            if reading is not None and not reading.done():
                reading.set_exception(self._not_leader())
        entries = ready.entries
        if entries:
            self._raft.persisted(entries[-1][0], entries[-1][1])

    def _record_round(self, leads: bool) -> None:
        """Record the earliest time at which each heartbeat round was sent, for `has_leader_lease`."""
        if not leads:
            self._rounds.clear()
            return
        number = self._raft.round
        answered = self._raft.quorum_round
        if not self._rounds or self._rounds[-1].number < number:
            self._rounds.append(_Round(number, self._clock.now()[1]))
        while self._rounds[0].number < answered:
            self._rounds.popleft()

    async def _compact(self, loop: asyncio.AbstractEventLoop) -> None:
        """Replace the applied entries by a snapshot, if the log is long enough.

        :raises OSError: if the disk failed and its content is unknown
        """
        length = self._store.log_bytes
        index = self.state.applied
        if (
            length < max(COMPACT_BYTES, 2 * self.state.bytes, self._compact_at)
            or index <= self._store.base_index
        ):
            return
        snapshot = self.state.dump(0)
        self._raft.compact(index, snapshot.state)
        term = next(entry.term for entry in self._store.entries if entry.index == index)
        packed = pack(index, term, self._raft.base_members, snapshot.state)
        try:
            await loop.run_in_executor(self._thread, self._store.compact, packed)
            self._compact_at = 0
        except OSError as error:
            if self._store.poisoned is not None:
                raise
            # The log stays valid without the compaction. Try again when it has grown further.
            self._compact_at = 2 * length
            logger.warning("%s cannot be compacted now: %s", self._directory, error.strerror or error)

    def _fail_waiters(self, waiting: dict[int, asyncio.Future[Any]], why: str) -> None:
        """Fail all waiting callers with `NoQuorum`."""
        for future in waiting.values():
            if not future.done():
                future.set_exception(self._no_quorum(why))
        waiting.clear()

    def _end(self, error: MeshfoldError | None) -> None:
        """Stop participating, because the log is closed or because of an error that needs a restart."""
        self._failure = self._failure or error
        self._fail_waiters(self._commands, error.what if error else "closed")
        self._fail_waiters(self._reads, error.what if error else "closed")
        self.state.end()
        self._ended.set()

    async def ended(self) -> None:
        """Wait until the log is closed or has failed.

        :raises StoreUnavailable: if the disk failed and this voter must be restarted
        :raises NoQuorum: if this voter stopped because of an unexpected error
        """
        await self._ended.wait()
        if self._failure is not None:
            raise self._failure

    def trouble(self) -> str | None:
        """Return why this voter cannot commit anything at the moment, or None."""
        if (disk := self.disk_trouble()) is not None:
            return disk
        if not self._is_alone and self._clock.now()[1] - self._led_ns > LEADERLESS_NS:
            return "no leader of the voters is known"
        return None

    def disk_trouble(self) -> str | None:
        """Return why the log of this voter cannot be written at the moment, or None."""
        if self._failure is not None:
            return self._failure.what
        return (
            f"its control log cannot be written: {self._disk_error}" if self._disk_error is not None else None
        )

    def _no_quorum(self, why: str) -> NoQuorum:
        fix = "try again shortly"
        if self._failure is not None:
            fix = "restart the voter"
        elif self._disk_error is not None:
            fix = "free some disk space and try again"
        return NoQuorum(f"group {self._group}: {why}", fix=fix, group=self._group)

    def _not_leader(self) -> NotLeader:
        leader = self._raft.leader
        name = self._names(leader) if leader is not None and leader != self._raft.id else None
        return NotLeader(
            f"{self._names(self._raft.id)} is not the leader of group {self._group}",
            fix=f"send the request to {name}" if name else "no leader is known: try again shortly",
            group=self._group,
            leader=name,
        )

    def _check(self) -> None:
        if not self._is_participating:
            raise self._no_quorum(self.trouble() or "closed")
        if self._raft.role != "leader":
            raise self._not_leader()

    async def submit(self, command: Command) -> int | None:
        """Commit a command and return its log index, or None if its comparison failed.

        When this returns, a majority of the voters has the entry on disk. A command with the id of an applied
        command is not applied again; the index of the first one is returned.

        :raises NotLeader: if another voter leads; the command was not applied
        :raises NoQuorum: if a majority did not respond in time, or this voter is no longer the leader.
            The command may still be applied
        :raises TooLarge: if the command exceeds the limits of an entry or of the state; nothing was written
        :raises WiringError: if the key is not valid
        """
        command.check()
        async with self._concurrency:
            self._check()
            if (index := self.state.done(command)) is not None:
                return index
            with self.admit(command), self.state.room_for(command):
                return await self._commit(command)

    async def _commit(self, command: Command) -> int | None:
        waiting: asyncio.Future[int | None] = asyncio.get_running_loop().create_future()
        index: int | None = None
        try:
            async with asyncio.timeout(self._quorum_timeout_s):
                while (index := self._raft.propose(command.encode())) is None:
                    # The leadership is being transferred, or too many entries are in flight.
                    await asyncio.sleep(RETRY_S)
                    self._check()
                self._commands[index] = waiting
                self._commands_term = self._raft.term
                self._react()
                return await waiting
        except TimeoutError:
            raise self._no_quorum(
                "no majority responded in time; the entry may or may not be applied later"
            ) from None
        finally:
            if index is not None and self._commands.get(index) is waiting:
                del self._commands[index]

    async def _read(self) -> None:
        """Wait until every entry is applied that was committed before this call.

        :raises NotLeader: if another voter leads
        :raises NoQuorum: if a majority did not respond in time
        """
        if self._is_alone and self._applied_term == self._raft.term:
            # No other voter can have committed anything,
            # and this voter applies each entry before it acknowledges it.
            return
        async with self._concurrency:
            self._check()
            self._contexts += 1
            context = self._contexts
            waiting: asyncio.Future[int] = asyncio.get_running_loop().create_future()
            try:
                async with asyncio.timeout(self._quorum_timeout_s):
                    while not self._raft.read_index(context):
                        await asyncio.sleep(RETRY_S)
                        self._check()
                    self._reads[context] = waiting
                    self._react()
                    index = await waiting
                    while self.state.applied < index:
                        await self.state.grown(self.state.applied)
                        self._check()
            except TimeoutError:
                raise self._no_quorum("no majority responded in time") from None
            finally:
                self._reads.pop(context, None)

    async def put(self, key: str, value: bytes) -> int:
        """Write a value and return the log index. Durable on return. Raises the same errors as `submit`."""
        index = await self.submit(Command(Op.PUT, key, value))
        assert index is not None
        return index

    async def put_many(self, prefix: str, values: Mapping[str, bytes]) -> None:
        """Write records of the mesh in as few entries as possible. Raises the same errors as `submit`.

        They are durable on return. After an error, some of them may have been written.

        :param values: by the rest of each key after `prefix`
        """
        batch: dict[str, bytes] = {}
        size_bytes = 0
        for rest, value in values.items():
            if batch and size_bytes + len(rest) + len(value) > BATCH_BYTES:
                await self.submit(Command.put_many(prefix, batch))
                batch = {}
                size_bytes = 0
            batch[rest] = value
            size_bytes += len(rest) + len(value)
        if batch:
            await self.submit(Command.put_many(prefix, batch))

    async def delete(self, key: str) -> int:
        """Remove a key and return the log index. Raises the same errors as `submit`."""
        index = await self.submit(Command(Op.DELETE, key))
        assert index is not None
        return index

    async def compare_and_set(self, key: str, value: bytes, version: int) -> int | None:
        """Write a value only if the key has this version. Version 0 means that the key does not exist.

        Returns the log index, or None if the key has another version. Raises the same errors as `submit`.
        """
        return await self.submit(Command(Op.COMPARE_AND_SET, key, value, version))

    def watch(self, prefix: str, *, after: int = 0) -> AsyncIterator[Change]:
        """Yield the committed changes of the keys that start with `prefix`, in log order and without gaps.

        Changes arrive as this voter learns of them, and the iterator ends when the log is closed. If `after`
        is older than the retained history, the current values are yielded in place of the missing changes.

        :param after: yield only changes with a higher log index
        """
        return self.state.watch(prefix, after)

    async def get(self, key: str) -> Versioned | None:
        """Return the current value of a key, or None. Raises the same errors as `snapshot`."""
        await self._read()
        return self.state.values.get(key)

    async def snapshot(self, prefix: str = "") -> Mapping[str, Versioned]:
        """Return all keys that begin with `prefix`, with their values at one log index.

        :raises NotLeader: if another voter leads
        :raises NoQuorum: if a majority did not respond in time
        """
        await self._read()
        return self.state.snapshot(prefix)

    def status(self) -> LogStatus:
        """Return what this voter knows about the group. It never waits."""
        raft = self._raft
        leader = self.leader
        voters = tuple(self._names(voter) for voter in raft.members[0])
        name = self._names(leader) if leader is not None else None
        return LogStatus(self._group, name, raft.term, raft.commit, voters, self._names(raft.id))

    @property
    def leader(self) -> int | None:
        """The id of the leader that this voter knows, or None."""
        return self._raft.leader if self._is_participating or self._is_alone else None

    @property
    def leading_term(self) -> int | None:
        """The term in which this voter leads, as far as it knows. None if it does not."""
        return self._raft.term if self.leader == self._raft.id else None

    def has_leader_lease(self) -> bool:
        """Return whether this voter is guaranteed to be the only leader.

        This is true if a majority acknowledged a heartbeat that was sent less than one lease duration ago.
        """
        if self._is_alone:
            return True
        if not self._is_participating or self._raft.role != "leader":
            return False
        if self._raft.members[0] == [self._raft.id]:
            return True
        if self._raft.quorum_round == 0 or not self._rounds:
            return False
        return self._clock.now()[1] - self._rounds[0].since_ns < LAN.held_ns

    async def transfer(self, to: int) -> None:
        """Transfer the leadership to another voter. That voter first receives all entries that it is missing.

        :param to: the id of the voter
        :raises NotLeader: if this voter does not lead
        :raises ConfigError: if `to` is not another voter of the group
        :raises NoQuorum: if the voter did not take over in time; this one may still be the leader
        """
        self._check()
        if not self._raft.transfer(to):
            raise ConfigError(
                f"{self._names(to)} is not another voter of group {self._group}",
                fix="name a voter other than the current leader",
                item="transfer",
            )
        self._react()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while self._raft.leader != to:
                    changed = self._changed
                    await changed.wait()
                return
        raise self._no_quorum(f"{self._names(to)} did not take over in time")

    async def change_members(self, voters: Sequence[int], learners: Sequence[int] = ()) -> None:
        """Change the voters and learners by joint consensus. Returns when the new configuration is committed.

        :param voters: the ids of the new voters
        :param learners: the ids of members that receive all entries but do not vote
        :raises NotLeader: if this voter does not lead
        :raises ConfigError: if another change is in progress, or the new members are not valid
        :raises NoQuorum: if a majority of the old or the new voters did not respond in time
        """
        self._check()
        index = self._raft.change_members(list(voters), list(learners))
        if index is None:
            raise ConfigError(
                f"the members of group {self._group} cannot be changed in this way now",
                fix="make one change at a time, name each node once, and name at least one voter",
                item="members",
            )
        self._react()
        try:
            async with asyncio.timeout(WAIT_S):
                while not self.has_members(voters, learners) or self._raft.commit < index:
                    changed = self._changed
                    await changed.wait()
        except TimeoutError:
            raise self._no_quorum(
                "no majority responded in time; the change of members is not finished"
            ) from None

    async def close(self) -> None:
        """Stop participating and close the files. Waiting callers get `NoQuorum`. Idempotent."""
        if self._closed:
            return
        self._closed = True
        if self._scope is not None:
            await self._scope.close()
        self._end(None)
        self._thread.shutdown(wait=True)
        self._store.close()
