"""Tracks the leases of one consumer, from the host's response until their outcomes are committed.

A job is *waiting* until `take` hands it to the user's code, and *running* after that. Each request reports
all tickets of both kinds, so the host sends exactly the jobs that this consumer is missing, and lists the
leases that it has ended. The host never ends the lease of a responsive consumer, so `release_overdue` returns
the jobs that nobody is working on. Only a running job uses up an attempt. Its start is committed beforehand
only if the job is doubtful, after its consumer fell silent, because committing every start would double the
cost of a job.
"""

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from meshfold_core.durations import to_seconds
from meshfold_core.errors import DecodeError
from meshfold_core.schema import Schema
from meshfold_mesh.base.shutdown import Caller
from meshfold_mesh.consumers.queues.conversion import conversion_error, converted
from meshfold_mesh.consumers.queues.job import Job, Lease
from meshfold_mesh.consumers.queues.settings import QueueSettings
from meshfold_mesh.consumers.queues.settlements import Settlement, Settlements
from meshfold_mesh.protocol.queues import SILENT_S, LeaseResponse, Outcome
from meshfold_native import unpack_events

__all__ = ("Leases",)


@dataclass(slots=True)
class _Waiting:
    lease: Lease
    #: when it arrived, by `time.monotonic`
    since_s: float
    #: whether the host must commit its start before the user's code gets it
    doubtful: bool
    start: Settlement | None = None


@dataclass(slots=True)
class _Running:
    job: weakref.ref[Job[Any]]
    since_s: float


class Leases[T]:
    """The jobs that a consumer holds. Not thread-safe.

    :param timeout_s: how long a job may run. None: without limit
    :param on_started: called when `take` may have a job that it had to hold back
    """

    def __init__(
        self,
        settings: QueueSettings,
        settlements: Settlements,
        timeout_s: float | None,
        on_started: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._settlements = settlements
        self._timeout_s = timeout_s
        self._on_started = on_started
        #: The incarnation of the queue that issued the tickets.
        self.incarnation = b""
        #: the schema in which jobs are expected. This node can convert its values
        self.expected_id = settings.jobs.schema.id
        self._expected_description = settings.jobs.schema.description
        #: why this consumer gets no jobs from the current host; empty if it does
        self.mismatch = ""
        self._all: dict[int, Lease] = {}
        self._waiting: deque[_Waiting] = deque()
        self._running: dict[int, _Running] = {}
        #: After this time, the host may have given the jobs to other consumers.
        self._sure_until_s = 0.0
        #: when a job was last handed out
        self._taken_s = 0.0

    @property
    def waiting(self) -> int:
        """How many jobs wait."""
        return len(self._waiting)

    def tickets(self) -> tuple[list[int], list[int]]:
        """Return the tickets of the jobs that were never handed out, and of those that were."""
        for ticket in [ticket for ticket, lease in self._all.items() if lease.is_over]:
            del self._all[ticket]
            self._running.pop(ticket, None)
        return [ticket for ticket in self._all if ticket not in self._running], list(self._running)

    def in_progress(self, *waiting: Caller | None) -> list[str]:
        """Return the ids of the jobs without an outcome that a live task or thread holds.

        :param waiting: tasks or threads that do not count, because they wait for these jobs
        """
        leases = (self._all[ticket] for ticket, running in self._running.items() if running.job() is not None)
        return [
            lease.event.id
            for lease in leases
            if lease.settlement is None and lease.holder is not None
            if (holder := lease.holder()) is not None and holder not in waiting
            if (holder.is_alive() if isinstance(holder, threading.Thread) else not holder.done())
        ]

    def update(self, leased: LeaseResponse) -> None:
        """Apply a response from the host."""
        now_s = time.monotonic()
        self._sure_until_s = now_s + SILENT_S
        ended = leased.ended if leased.incarnation == self.incarnation else list(self._all)
        for ticket in ended:
            lease = self._all.get(ticket)
            if lease is not None and (lease.settlement is None or leased.incarnation != self.incarnation):
                lease.lost = True
                del self._all[ticket]
                self._running.pop(ticket, None)
        if ended:
            self._waiting = deque(waiting for waiting in self._waiting if not waiting.lease.lost)
        self.incarnation = leased.incarnation
        route = self._settings.jobs
        unreadable = conversion_error(leased.schema, route) if leased.schema else ""
        if leased.schema and not unreadable:
            self.expected_id = Schema.from_description(leased.schema).id
            self._expected_description = leased.schema
        self.mismatch = unreadable or leased.mismatch
        for event, given in zip(unpack_events(route, leased.jobs), leased.leases, strict=False):
            lease = Lease(self._settlements, leased.incarnation, given.ticket, given.attempt, event)
            self._all[given.ticket] = lease
            try:
                lease.event = converted(event, self._expected_description, route)
            except DecodeError as error:
                lease.fail("dead_letter", error.what)
            else:
                self._waiting.append(_Waiting(lease, now_s, given.doubtful))

    def take(self) -> Job[T] | None:
        """Hand the next job to the user's code.

        Return None if there is none, or if the host must respond first.
        """
        now_s = time.monotonic()
        while self._waiting and now_s < self._sure_until_s:
            first = self._waiting[0]
            lease = first.lease
            if first.doubtful and first.start is None:
                first.start = self._settlements.add(
                    lease.incarnation, Outcome(lease.ticket, "start"), lease.event
                )
                first.start.when_answered(self._on_started)
            if first.start is not None and not first.start.answered:
                return None
            self._waiting.popleft()
            if first.start is None or first.start.counted:
                job: Job[T] = Job(lease, self._settings.results)
                self._running[lease.ticket] = _Running(weakref.ref(job), now_s)
                self._taken_s = now_s
                return job
            lease.lost = True
        return None

    def release_waiting(self) -> None:
        """Return all waiting jobs, so that none overtakes another."""
        while self._waiting:
            lease = self._waiting.popleft().lease
            lease.settle(Outcome(lease.ticket, "release"))

    def release_overdue(self) -> None:
        """Return the waiting jobs if none was taken for a whole lease,
        and those that were dropped or have run too long.
        """
        now_s = time.monotonic()
        lease_s = to_seconds(self._settings.config.lease, "lease")
        if self._waiting and now_s - max(self._waiting[0].since_s, self._taken_s) >= lease_s:
            self.release_waiting()
        for ticket, running in self._running.items():
            lease = self._all[ticket]
            age_s = now_s - running.since_s
            if lease.settlement is not None:
                continue
            if age_s >= lease_s and running.job() is None:
                lease.fail("retry", "the program dropped the job without ack or nack")
            elif self._timeout_s is not None and age_s >= self._timeout_s:
                lease.revoke(f"the job ran longer than {self._timeout_s:g} s")
