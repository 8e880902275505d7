"""The state machine of a queue: a mailbox, its consumers, and its dead letters."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any, Final

import msgspec

from meshfold._native import (
    derive_all,
    now_ns,
    pack_event,
    pack_events,
    push_events,
    redact,
    unpack_events,
    with_payload,
)
from meshfold.core import Event, Route
from meshfold.core.errors import WiringError, WouldBlock
from meshfold.core.flow.mailbox import GroupSnapshot
from meshfold.mesh.member.work_names import TaskName
from meshfold.mesh.protocol.queues import (
    JOB_BYTES_MAX,
    TASK,
    DeadJob,
    JobLease,
    Leased,
    LeaseQuery,
    MemberQuery,
    QueueSnapshot,
    SettleQuery,
)
from meshfold.mesh.protocol.records import VALUE_BYTES_MAX
from meshfold.mesh.work.queues.dead_letters import DeadLetters
from meshfold.mesh.work.queues.settings import QueueSettings
from meshfold.mesh.work.task import Task, TaskContext, TaskSpec

__all__ = ("QueueTask", "queue_spec")

#: A consumer that has not asked for so long has left, and its jobs are delivered again.
SILENT_NS: Final = 6_000_000_000
#: Bytes of the answers that are remembered for repeated queries, and what the name of each counts.
ANSWERS_BYTES_MAX: Final = 1024 * 1024
NAME_BYTES: Final = 512
#: Bytes of results after which further ones wait for the next commit.
RESULT_BYTES: Final = 2 * 1024 * 1024
DEAD_SHOWN_MAX: Final = 100
_BLOCK: Final = "block "
_ANSWER: Final = "answer "


def queue_spec(settings: QueueSettings) -> TaskSpec:
    """Return the task of a queue."""
    given = settings.descriptor
    return TaskSpec(
        TaskName(settings.name, TASK),
        lambda context: QueueTask(context, settings),
        (settings.jobs,),
        tuple(route for route in (settings.results, settings.poison) if route is not None),
        (),
        f"a queue of {settings.jobs.text} with {given.delivery_mode} and {given.ordering_policy}",
        settings.state_bytes,
        commit_s=0.0,
    )


class QueueTask(Task):
    """A queue on the node that runs it. Its caller commits before it passes an answer on."""

    def __init__(self, context: TaskContext, settings: QueueSettings) -> None:
        self.settings = settings
        self._graph = context.graph
        self._counters = context.counters
        self._table = settings.table()
        self._dead = DeadLetters(settings.jobs, context.saved)
        #: the batch of jobs that is entering the mailbox, and those of them that have no room yet
        self._batch = b""
        self._entering: list[Event[Any]] = []
        self._blocks: dict[tuple[int, int], bytes] = {}
        self._answers = {name: data for name, data in context.saved.items() if name.startswith(_ANSWER)}
        self._changes = self._expired = self._result_bytes = 0
        #: set, and replaced, when a consumer may find a job
        self.changed = asyncio.Event()
        if context.saved:
            self._restore(context.saved)
        for group in settings.groups:
            self._table.keep_group(group)
        #: when each (group, member) asked last
        self._heard = {(row[0], member): self._now for row in self._table.groups() for member in row[1]}

    @property
    def _now(self) -> int:
        return now_ns(self._graph)

    def _restore(self, saved: Mapping[str, bytes]) -> None:
        self._table.load(saved["progress"], [data for name, data in saved.items() if name.startswith(_BLOCK)])
        self._batch = saved["batch"]
        jobs = unpack_events(self.settings.jobs, self._batch)
        self._entering = jobs[len(jobs) - int(saved["entering"]) :]

    def save(self) -> dict[str, bytes]:
        """Return the state."""
        self._bury_poisoned()
        self._result_bytes = 0
        table = self._table
        self._blocks = {key: self._blocks.get(key) or table.save_block(key[0]) for key in table.blocks()}
        if sum(map(len, self._blocks.values())) > 2 * self.settings.jobs_bytes:
            # Blocks still contain their settled jobs.
            self._blocks = {key: table.save_block(key[0]) for key in self._blocks}
        return {
            "progress": table.save_progress(),
            "batch": self._batch if self._entering else b"",
            "entering": b"%d" % len(self._entering),
            **{f"{_BLOCK}{number}": data for (number, _), data in self._blocks.items()},
            **self._dead.parts,
            **self._answers,
        }

    def has_room(self) -> bool:
        """Whether all jobs that were read are in the mailbox."""
        return not self._entering

    def take(self, route: Route[Any], events: list[Event[Any]]) -> None:
        """Add new jobs. One that is too large becomes a dead letter without its payload."""
        self._counters["read"] += len(events)
        # This records the spans of their arrival, which are the parents of the results' spans.
        push_events(self._graph, route, events)
        limit = min(JOB_BYTES_MAX, self.settings.jobs_bytes)
        self._entering = events
        self._batch = pack_events(events)
        if len(self._batch) > limit:
            self._entering = []
            for job in events:
                if len(pack_event(job)) <= limit:
                    self._entering.append(job)
                else:
                    self._bury(redact(job), "", f"the job has more than {limit} bytes; use a lazy payload")
            self._batch = pack_events(self._entering)
        self.advance()

    def advance(self) -> int | None:
        """End expired leases, remove silent consumers, and fill the mailbox."""
        now = self._now
        table = self._table
        for key in [key for key, heard in self._heard.items() if now - heard >= SILENT_NS]:
            del self._heard[key]
            table.leave(*key, now)
        table.tick(now)
        self._bury_poisoned()
        if self._entering and (room := self.settings.descriptor.capacity - table.depth) > 0:
            del self._entering[: table.offer(self._entering[:room], now)]
        if table.changes != self._changes:
            self._changes = table.changes
            self.changed.set()
            self.changed = asyncio.Event()
        due = table.tick(now)
        # A job can outlive its time to live while it is leased. Consumers ask often enough to notice its end.
        return due if due is None or due > now else now + SILENT_NS

    def _bury_poisoned(self) -> None:
        for job, group, reason in self._table.take_poisoned():
            self._bury(job, group, reason)
        if (expired := self._table.expired) > self._expired:
            self._counters["expired"] += expired - self._expired
            self._expired = expired

    def _bury(self, job: Event[Any], group: str, reason: str) -> None:
        if dropped := self._dead.add(job, group, reason):
            self._counters["dead_dropped"] += dropped
        if self.settings.poison is not None:
            derive_all(self._graph, self.settings.poison, [job], f"{self.settings.name} poison: {reason}", ())

    def join(self, query: MemberQuery) -> bool:
        """Note that a consumer is alive. Return whether it is new.

        :raises WiringError: if the queue has no such group, or allows no further consumer
        """
        settings = self.settings
        key = (query.group, query.member)
        if new := key not in self._heard:
            if not settings.replicated and all(row[0] != query.group for row in self._table.groups()):
                raise WiringError(
                    f"{settings.name} has no group {query.group}", fix="name it in `groups`", item="group"
                )
            self._table.join(*key)
        self._heard[key] = self._now
        return new

    def leave(self, query: MemberQuery) -> None:
        """Remove a consumer, and return its jobs. Idempotent."""
        self._heard.pop((query.group, query.member), None)
        self._answers.pop(_ANSWER + query.member, None)
        self._table.leave(query.group, query.member, self._now)

    def lease(self, query: LeaseQuery) -> Leased:
        """Lease jobs to a consumer. Jobs whose answer it did not get come first."""
        key = (query.group, query.member)
        now = self._now
        incarnation = self._graph.incarnation
        after = query.after if query.incarnation == incarnation else 0
        held = [row for row in self._table.held(*key) if row[0] > after]
        if not held and key in self._heard and self._table.lease(*key, query.count, JOB_BYTES_MAX, now):
            held = [row for row in self._table.held(*key) if row[0] > after]
        while len(jobs := pack_events([row[3] for row in held])) > VALUE_BYTES_MAX:
            del held[len(held) // 2 :]
        leases = [JobLease(ticket, attempt, (end - now) // 1_000_000) for ticket, attempt, end, _ in held]
        return Leased(incarnation, leases, jobs)

    def settle(self, query: SettleQuery) -> list[int]:
        """End leases, and publish their results. Return the tickets that the consumer did not hold.

        :raises WouldBlock: if too many results wait for a commit; nothing was changed
        """
        if (known := self._recall(query.member, query.number)) is not None:
            return known
        if self._result_bytes > RESULT_BYTES:
            raise WouldBlock(f"{self.settings.name} is busy with other results", route=self.settings.name)
        table = self._table
        route = self.settings.results
        now = self._now
        rows = table.held(query.group, query.member) if query.incarnation == self._graph.incarnation else []
        held = {ticket: job for ticket, _, _, job in rows}
        expired: list[int] = []
        results: list[Event[Any]] = []
        for outcome in query.outcomes:
            if (job := held.pop(outcome.ticket, None)) is None:
                expired.append(outcome.ticket)
            elif outcome.how != "ack":
                table.nack(outcome.ticket, outcome.how == "retry", outcome.reason or "given back", now)
            else:
                table.ack(outcome.ticket)
                if outcome.result is not None and route is not None:
                    results.append(with_payload(job, route, outcome.result))
                    self._result_bytes += len(outcome.result)
        if route is not None:
            derive_all(self._graph, route, results, self.settings.name, ())
        return self._remember(query.member, query.number, expired)

    def redrive(self, request: str, jobs: Collection[str] | None) -> int:
        """Give dead letters back to the groups in which they failed. Return their number.

        :raises WouldBlock: while the jobs of an earlier redrive exceed the capacity
        """
        if (known := self._recall(request, 0)) is not None:
            return known[0]
        if self._table.depth > self.settings.descriptor.capacity:
            name = self.settings.name
            raise WouldBlock(f"{name} is still full from the last redrive", route=name)

        def taken(letter: DeadJob, job: Event[Any]) -> bool:
            return (jobs is None or letter.job in jobs) and self._table.redrive(letter.group, job, self._now)

        count = self._dead.remove(taken)
        self._counters["redriven"] += count
        return self._remember(request, 0, [count])[0]

    def _recall(self, asker: str, number: int) -> list[int] | None:
        """The answer to a query that was executed before, maybe on another node."""
        if (data := self._answers.get(_ANSWER + asker)) is None:
            return None
        last, answer = msgspec.msgpack.decode(data, type=tuple[int, list[int]])
        return answer if number <= last else None

    def _remember(self, asker: str, number: int, answer: list[int]) -> list[int]:
        self._answers.pop(_ANSWER + asker, None)
        self._answers[_ANSWER + asker] = msgspec.msgpack.encode((number, answer))
        while sum(map(len, self._answers.values())) + NAME_BYTES * len(self._answers) > ANSWERS_BYTES_MAX:
            self._evict_answer()
        return answer

    def _evict_answer(self) -> None:
        """Forget the oldest answer of the node that uses the most room. An asker's name begins with `NODE/`."""
        used = Counter[str]()
        for name, data in self._answers.items():
            used[name.partition("/")[0]] += NAME_BYTES + len(data)
        ((node, _),) = used.most_common(1)
        del self._answers[next(name for name in self._answers if name.partition("/")[0] == node)]

    def gauges(self) -> dict[str, int]:
        """Return the number of jobs, of dead letters and of consumers."""
        return {
            "jobs": self._table.depth,
            "dead_letters": len(self._dead.parts),
            "consumers": len(self._heard),
        }

    def snapshot(self, node: str) -> QueueSnapshot:
        """Return the present state."""
        groups = tuple(
            GroupSnapshot(name, tuple(members), waiting, leased, *counts)
            for name, members, waiting, leased, counts in self._table.groups()
        )
        return QueueSnapshot(
            name=self.settings.name,
            node=node,
            route=self.settings.jobs.text,
            depth=self._table.depth,
            capacity=self.settings.descriptor.capacity,
            oldest_age=self._table.oldest_age(self._now) / 1e9,
            groups=groups,
            dead=len(self._dead.parts),
            dead_letters=self._dead.newest(DEAD_SHOWN_MAX),
            counters=dict(self._counters),
        )
