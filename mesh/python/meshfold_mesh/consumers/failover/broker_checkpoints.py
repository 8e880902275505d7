"""Stores the checkpoints of a task with failover in its changelog at the broker, for one run under one
lease.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from meshfold_consensus import Lease
from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import NotLeader, StoreUnavailable
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.outputs import Outputs
from meshfold_mesh.consumers.checkpoints.records import OutputBatch, SavedParts
from meshfold_mesh.consumers.failover.changelog import ChangelogTrimmer, TaskChangelog
from meshfold_mesh.consumers.runner import TaskDefinition
from meshfold_mesh.consumers.task_consumer import ConsumerHost
from meshfold_mesh.durable import ProducerId
from meshfold_mesh.durable.entry import EntryHeader
from meshfold_mesh.protocol.consumers import CONSUMER_PENDING, PendingQuery
from meshfold_mesh.protocol.producer_groups import consumer_group
from meshfold_mesh.rpc.voter_client import TRANSIENT

__all__ = ("BrokerCheckpoints",)

#: Bytes of inputs after which reading waits for a checkpoint.
READ_BYTES: Final = 256 * 1024
#: A checkpoint takes several round trips. If they take longer than this many seconds, a checkpoint covers
#: more inputs, up to the given factor.
ROUND_TRIP_S: Final = 0.02
READ_FACTOR_MAX: Final = 16
#: Seconds between two checks of the store and the keys.
CHECK_S: Final = 5.0
#: Seconds before the voters are asked again to admit this node to the producer group.
RETRY_S: Final = 0.25


class BrokerCheckpoints(Checkpoints):
    """Commits to a changelog that this run has claimed."""

    is_local = False

    def __init__(
        self,
        host: ConsumerHost,
        task: TaskDefinition,
        lease: Lease,
        changelog: TaskChangelog,
        outputs: Outputs,
    ) -> None:
        self._host = host
        self._log = host.durable.log
        self._task = task
        self._outputs = outputs
        self._trimmer = ChangelogTrimmer(self._log, task.name.changelog, changelog)
        self.lease = lease
        self.changelog = changelog
        self.rounds = changelog.rounds
        group = consumer_group(host.me.mesh_fingerprint, task.name.consumer)
        self.producer_id = ProducerId.of_task(task.name, group)
        self.producer = self.producer_id.producer(host.me.identity.tag)
        #: the outputs on which this run has joined the consumer's producer group
        self._joined: set[str] = set()
        self.token = lease.token.number
        self.guard = f"fence {lease.token}"
        self.limit_bytes = task.state_bytes
        #: the retired nodes that could store outputs, and the policy epoch in which they were counted
        self._retired_runners = 0
        self._counted_epoch: int | None = None
        self._has_new_retirement = False

    async def count_retired_runners(self) -> bool:
        """Update `has_retired_runners` if the policy has changed, and return whether there are new ones.

        It raises the errors of `VoterClient.ask`.
        """
        policy = self._host.trust.book.policy
        if policy.epoch == self._counted_epoch or not (policy.revoked and self._outputs.writers):
            return False
        query = PendingQuery(*self._task.name, failover=True)
        before = self._retired_runners
        self._retired_runners = (await self._host.voters.ask(CONSUMER_PENDING, query)).retired_runners
        self._counted_epoch = policy.epoch
        self.has_retired_runners = self._retired_runners > 0
        return self._retired_runners > before

    async def _check_retirements(self) -> None:
        if await self.count_retired_runners():
            self._has_new_retirement = True

    def _end_if_runner_retired(self) -> None:
        """Raise `NotLeader`, so that the next run has a new incarnation, and resets its progress reports."""
        if self._has_new_retirement:
            name = self._task.name
            raise NotLeader(
                f"a node that could run {name.text} was retired", group=name.election, leader=None
            )

    @property
    def state(self) -> ChangelogState:
        """The last checkpoint."""
        return self.changelog.state

    @property
    def last_sent(self) -> int:
        """See `Checkpoints.last_sent`."""
        return self.changelog.last_sent

    @property
    def is_valid(self) -> bool:
        """Whether the lease is still valid."""
        return self.lease.valid

    @property
    def events_max(self) -> int:
        """See `CommitLimit`."""
        return self.changelog.events_max

    def input_bytes_max(self, committed_bytes: int) -> float:
        """See `Checkpoints.input_bytes_max`."""
        log = self._log
        factor = min(max(log.readers.downlink.window.round_trip_s / ROUND_TRIP_S, 1), READ_FACTOR_MAX)
        if not log.jetstream.uplink.is_slow:
            return READ_BYTES * factor
        # Inputs may become outputs or state, and no lease is renewed while their checkpoint is in transit.
        inputs_per_byte = committed_bytes / max(self.changelog.written_bytes, 1)
        return min(READ_BYTES * factor, log.jetstream.uplink.entry_bytes * max(inputs_per_byte, 1))

    async def commit(
        self,
        parts: SavedParts,
        outputs: list[OutputBatch],
        producer_id: ProducerId,
        events: int,
        rewrite: Rewrite,
    ) -> None:
        """See `Checkpoints.commit`."""
        if outputs:
            await self._check_retirements()
            self._end_if_runner_retired()
        added_bytes = self.state.added_bytes(parts) + sum(output.size_bytes for output in outputs)
        self.changelog.limit.record_events(events, max(0, added_bytes - rewrite.spent_bytes))
        await self.changelog.commit(
            parts, [output for output in outputs if not self._outputs.is_live(output)], rewrite
        )
        self._trimmer.committed()

    async def replace(self, parts: SavedParts, size_bytes: int | None = None) -> None:
        """Store a checkpoint that does not come from a run, and remove all earlier ones from the changelog.

        It raises the errors of `commit`.

        :param size_bytes: `ChangelogState.size_bytes` of the state from which the parts come, if not this one
        """
        known_bytes = self.state.size_bytes if size_bytes is None else size_bytes
        self.changelog.request_copy()
        await self.changelog.commit(parts, [], Rewrite(), min(known_bytes, self.state.size_with(parts)))
        await self._trimmer.trim()

    async def send(self, outputs: list[OutputBatch], producer_id: ProducerId) -> None:
        """Wait until the broker has stored the outputs.

        After a takeover, only the outputs of the last checkpoint can therefore be missing.
        """
        for output in outputs:
            self.lease.check()
            if self._outputs.is_forwarded(output):
                await self._outputs.forward([output], producer_id)
            else:
                await self._join_group(output.address)
                header = EntryHeader(self.lease.token.number, producer_id, position=output.position)
                await self._outputs.writers[output.address].append(output, header, output.schema_id)

    async def _join_group(self, address: str) -> None:
        while address not in self._joined:
            try:
                await self._outputs.writers[address].join_group(self._task.name.consumer)
                self._joined.add(address)
            except TRANSIENT:
                await asyncio.sleep(RETRY_S)
            self.lease.check()

    async def maintain(self, request_checkpoint: Callable[[], object]) -> None:
        """Trim the changelog, and return if the broker has lost data."""
        await first_of(self._trimmer.run(), self._watch_store(request_checkpoint))

    async def _watch_store(self, request_checkpoint: Callable[[], object]) -> None:
        """Rewrite the state with this run's keys, and again after each rotation, so that no successor needs
        old keys.
        """
        route = self._task.name.changelog
        keys = None
        while True:
            before = keys
            keys = self._host.keyring.epochs.vector(route.addr.tokens, self._host.me.clock.now_ms())
            has_old_records = not (self.changelog.has_own_round or self.rounds.is_hurried)
            if before is not None and (before != keys or has_old_records):
                self.rounds.request()
            if before is not None and self.rounds.is_hurried:
                request_checkpoint()
            await asyncio.sleep(CHECK_S)
            with contextlib.suppress(*TRANSIENT):
                await self._check_retirements()
            self._end_if_runner_retired()
            with contextlib.suppress(*TRANSIENT, StoreUnavailable):
                were_lost = await self._log.last_entries.were_lost(route)
                if were_lost or await self._log.declarations.generation(route) != self.changelog.generation:
                    return
