"""The state machine of a queue: a mailbox, its consumers, and its dead letters."""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

from meshfold_core.errors import DecodeError, SchemaMismatch, WiringError, WouldBlock
from meshfold_core.flow.mailbox import GroupSnapshot
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.consumer_versions import ConsumerVersions
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord
from meshfold_mesh.consumers.pipelines.task import Clearing, JoinedReports, Task, TaskContext, TaskSpec
from meshfold_mesh.consumers.queues.answers import BATCHES, ResponseCache
from meshfold_mesh.consumers.queues.cancellations import Cancellations
from meshfold_mesh.consumers.queues.conversion import conversion_error, converted
from meshfold_mesh.consumers.queues.members import QueueMembers
from meshfold_mesh.consumers.queues.settings import DELAYED_MAX, QueueSettings
from meshfold_mesh.consumers.skipped_corrections import SkippedCorrections
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.consumers import QueueDetails
from meshfold_mesh.protocol.queues import (
    BATCH_MEMBER,
    JOB_BYTES_MAX,
    REASON_CHARS_MAX,
    TASK,
    JobLease,
    LeaseQuery,
    LeaseResponse,
    LeaveQuery,
    MemberQuery,
    Outcome,
    SettleQuery,
    SettleResponse,
)
from meshfold_mesh.protocol.records import VALUE_BYTES_MAX
from meshfold_native import (
    derive_all,
    now_ns,
    pack_event,
    pack_events,
    push_events,
    redact,
    unpack_events,
    wall_ns,
    with_payload,
)

__all__ = ("QueueTask", "queue_spec")

#: Bytes of results after which further ones wait for the next commit.
RESULT_BYTES: Final = 2 * 1024 * 1024
#: A purge whose requester is gone stops after this time.
PURGE_NS: Final = 3_000_000_000
#: When to look again at a job that has outlived its time to live while it is leased.
RECHECK_NS: Final = 6_000_000_000
_BLOCK: Final = "block "
_ASKS: Final = "corrections"


def queue_spec(settings: QueueSettings, stored: Sequence[Event[Any]] = ()) -> TaskSpec:
    """Return the task of a queue.

    :param stored: the stored corrections of its jobs, whenever it is created
    """
    given = settings.config
    return TaskSpec(
        TaskName(settings.name, TASK),
        lambda context: QueueTask(context, settings, stored),
        (settings.jobs,),
        tuple(route for route in (settings.results, settings.dead_letter_route) if route is not None),
        (),
        f"a queue of {settings.jobs.text} with {given.delivery_mode} and {given.ordering_policy}",
        settings.state_bytes,
        commit_s=0.0,
        start=settings.start,
        kind="queue",
    )


class QueueTask(Task):
    """A queue on the node that runs it. The caller must commit before it forwards a response."""

    calls_functions = False

    def __init__(self, context: TaskContext, settings: QueueSettings, stored: Sequence[Event[Any]]) -> None:
        super().__init__(context)
        self.settings = settings
        self._graph = context.graph
        self._counters = context.counters
        self._table = settings.table()
        self._dead = context.dead
        #: the batch of jobs that is entering the mailbox, and those of them that have no room yet
        self._batch = b""
        self._entering: list[Event[Any]] = []
        self._blocks: dict[tuple[int, int], bytes] = {}
        self._answers = ResponseCache(context.saved)
        self._cancellations = Cancellations(context.saved)
        #: Any API node may take the queue over, also one whose clients have only acknowledged jobs.
        self._asks = settings.corrections
        if self._asks is None and _ASKS in context.saved:
            self._asks = context.saved[_ASKS] == b"1"
        skipped = SkippedCorrections(context.counters, corrections=self._asks)
        self._versions = ConsumerVersions(
            context.saved, context.dead, has_asked=bool(self._asks), on_skipped=skipped.add
        )
        self._versions.start_at(None if context.saved else ReaderOffset())
        self._versions.learn(stored, with_withdrawals=False)
        self._changes = 0, False
        #: by job and group: the attempt in which it was rejected, until it is a dead letter
        self._rejected: dict[tuple[str, str], int] = {}
        self._expired = self._result_bytes = 0
        #: jobs that are read before this time are removed
        self._purge_until = 0
        #: set, and replaced, when a consumer may find a job
        self.changed = asyncio.Event()
        if context.saved:
            self._restore(context.saved)
        for group in settings.groups:
            self._table.keep_group(group)
        self._members = QueueMembers(self._table, context.saved, self._now)
        if context.saved and context.saved["schema"] != settings.jobs.schema.description:
            self._convert(context.saved["schema"])

    @property
    def _now(self) -> int:
        return now_ns(self._graph)

    @property
    def _stood_still(self) -> int:
        """How far the time of the task is behind the wall clock, in ns.

        It stands still while no node runs the queue.
        """
        return wall_ns(self._graph) - self._now

    @property
    def _room(self) -> int:
        """How many more jobs the mailbox takes."""
        table = self._table
        return self.settings.config.capacity + min(table.set_aside, DELAYED_MAX) - table.depth

    def _restore(self, saved: Mapping[str, bytes]) -> None:
        self._table.load(saved["progress"], [data for name, data in saved.items() if name.startswith(_BLOCK)])
        self._table.shorten_pauses(max(0, self._stood_still - int(saved["stood still"])))
        self._batch = saved["batch"]
        jobs = unpack_events(self.settings.jobs, self._batch)
        self._entering = jobs[len(jobs) - int(saved["entering"]) :]

    def _convert(self, description: bytes) -> None:
        """Convert the saved jobs to this node's schema.

        A job that cannot be converted becomes a dead letter.

        :raises SchemaMismatch: if there are jobs, and this node cannot read their schema
        """
        route = self.settings.jobs
        table = self._table
        if (table.depth or self._entering) and (why := conversion_error(description, route)):
            raise SchemaMismatch(
                f"{self.settings.name} holds jobs of another schema: {why}",
                fix="accept that schema with `accepts`, or let the version that wrote them finish"
                " or purge them",
                route=route.text,
                expected=route.schema.name,
            )
        for arrival, job in table.jobs():
            try:
                if (payload := converted(job, description, route).payload) is not None:
                    table.replace_payload(arrival, payload)
            except DecodeError as error:
                for group in table.remove(arrival):
                    self._dead_letter(job, group, error.what, description)
        self._members.forget_ended()
        entering: list[Event[Any]] = []
        for job in self._entering:
            try:
                entering.append(converted(job, description, route))
            except DecodeError as error:
                for group, *_ in table.groups():
                    self._dead_letter(job, group, error.what, description)
        self._set_entering(entering)

    def _set_entering(self, jobs: list[Event[Any]]) -> None:
        self._entering = list(jobs)
        self._batch = pack_events(jobs)

    def save(self, rewrite: Rewrite) -> dict[str, bytes]:
        """Return the state."""
        self._dead_letter_exhausted()
        self._result_bytes = 0
        table = self._table
        self._blocks = {key: self._blocks.get(key) or table.save_block(key[0]) for key in table.blocks()}
        if sum(map(len, self._blocks.values())) > 2 * self.settings.jobs_bytes:
            # Blocks still contain their settled jobs.
            self._blocks = {key: table.save_block(key[0]) for key in self._blocks}
        return {
            "progress": table.save_progress(),
            "schema": self.settings.jobs.schema.description,
            "stood still": b"%d" % self._stood_still,
            "batch": self._batch if self._entering else b"",
            "entering": b"%d" % len(self._entering),
            **{f"{_BLOCK}{number}": data for (number, _), data in self._blocks.items()},
            **self._answers.parts,
            **self._cancellations.parts,
            **self._versions.parts,
            **({} if self._asks is None else {_ASKS: b"%d" % self._asks}),
            **self._members.save(self._now),
        }

    def committed(self, outputs: list[OutputBatch]) -> None:
        """Record that the broker is responding."""
        self._members.committed(self._now)

    @property
    def entering(self) -> int:
        """The jobs that were read, and are not in the mailbox yet."""
        return len(self._entering)

    def has_room(self) -> bool:
        """Whether all jobs that were read are in the mailbox."""
        return not self._entering

    def take(
        self,
        route: Route[Any],
        events: list[Event[Any]],
        stored_ns: Sequence[int] = (),
        reports: JoinedReports = (),
    ) -> int:
        """Add new jobs. One that is too large becomes a dead letter without its payload."""
        self._add_jobs(route, self._versions.select([event for event in events if not event.provisional]))
        return len(events)

    def caught_up(self) -> None:
        """See `Task.caught_up`."""
        self._versions.end_backlog(is_finished=True)

    def _add_jobs(self, route: Route[Any], events: list[Event[Any]]) -> None:
        self._counters["read"] += len(events)
        # This records the spans of their arrival, which are the parents of the results' spans.
        push_events(self._graph, route, events)
        limit = min(JOB_BYTES_MAX, self.settings.jobs_bytes)
        if self._now < self._purge_until:
            self._counters["purged"] += len(events)
            return
        wanted = self._cancellations.without_cancelled(events)
        if len(wanted) < len(events):
            self._counters["cancelled"] += len(events) - len(wanted)
        self._set_entering(wanted)
        if len(self._batch) > limit:
            fitting: list[Event[Any]] = []
            for job in wanted:
                if len(pack_event(job)) <= limit:
                    fitting.append(job)
                else:
                    self._dead_letter(
                        redact(job), "", f"the job has more than {limit} bytes; use a lazy payload"
                    )
            self._set_entering(fitting)
        self.advance()

    def advance(self) -> int | None:
        """End expired backoffs, remove silent consumers, and fill the mailbox."""
        now = self._now
        table = self._table
        self._members.remove_silent(now)
        table.tick(now)
        self._dead_letter_exhausted()
        if self._entering and (room := self._room) > 0:
            del self._entering[: table.offer(self._entering[:room], now, wall_ns(self._graph))]
        if (changes := (table.changes, self._dead.is_full)) != self._changes:
            self._changes = changes
            self.changed.set()
            self.changed = asyncio.Event()
        due = table.tick(now)
        return due if due is None or due > now else now + RECHECK_NS

    def _dead_letter_exhausted(self) -> None:
        for job, group, reason in self._table.take_dead_letters():
            attempts = self._rejected.pop((job.id, group), self.settings.attempts_max)
            self._dead_letter(job, group, reason, attempts=attempts)
        if (expired := self._table.expired) > self._expired:
            self._counters["expired"] += expired - self._expired
            self._expired = expired

    def add_dead_letter(
        self, event: Event[Any], description: bytes, reason: str, *, is_invalid: bool = False
    ) -> None:
        """Create a dead letter of a job that cannot be read. A provisional result is no job."""
        if event.provisional:
            return
        self._dead_letter(
            event, "", reason, description or self.settings.jobs.schema.description, is_invalid=is_invalid
        )

    def clear(self, clearing: Clearing) -> None:
        """Reject the command, because consumers may hold jobs of the queue."""
        raise WiringError(
            f"{self.settings.name} is a queue", fix="use `meshfold queue purge`", item=self.settings.name
        )

    def _dead_letter(
        self,
        job: Event[Any],
        group: str,
        reason: str,
        other_schema: bytes | None = None,
        *,
        attempts: int = 0,
        is_invalid: bool = False,
    ) -> None:
        """Create a dead letter.

        If the job has another schema than the dead-letter route, the copy there has no payload.
        """
        settings = self.settings
        self._dead.add(
            job,
            other_schema or settings.jobs.schema.description,
            reason,
            attempts=attempts,
            group=group,
            is_invalid=is_invalid,
        )
        if settings.dead_letter_route is not None:
            copy = job if other_schema is None else redact(job)
            derive_all(
                self._graph, settings.dead_letter_route, [copy], f"{settings.name} dead letter: {reason}", ()
            )

    def join(self, query: MemberQuery) -> bool:
        """Record that a consumer is alive. Return whether it is new.

        :raises WiringError: if the queue has no such group, or allows no further consumer
        """
        settings = self.settings
        consumer = (query.group, query.member)
        new = consumer not in self._members
        if new and not settings.replicated and all(row[0] != query.group for row in self._table.groups()):
            raise WiringError(
                f"{settings.name} has no group {query.group}", fix="name it in `groups`", item="group"
            )
        self._members.hear(consumer, self._now)
        return new

    def start_batch(self, query: MemberQuery, tickets: Collection[int]) -> None:
        """Start these jobs of a batch member, and release its others. A member without jobs leaves."""
        for ticket, *_ in self._table.held(query.group, query.member):
            if ticket not in tickets:
                self._table.release(ticket, 0, False, self._now)
        self._members.start(tickets)
        self._leave_if_done(query)

    def _leave_if_done(self, query: MemberQuery) -> None:
        if BATCH_MEMBER.match(query.member) and not self._table.held(query.group, query.member):
            self._members.leave((query.group, query.member), (), self._now)

    def leave(self, query: LeaveQuery) -> None:
        """Remove a consumer, and return its jobs. Idempotent."""
        self._answers.forget(query.member)
        self._members.leave((query.group, query.member), set(query.running), self._now)

    def lease(self, query: LeaseQuery) -> LeaseResponse:
        """Lease jobs to a consumer. Jobs from a response that it did not receive come first."""
        consumer = (query.group, query.member)
        table = self._table
        now = self._now
        incarnation = self._graph.incarnation
        known = {*query.waiting, *query.running} if query.incarnation == incarnation else set[int]()
        held = table.held(*consumer)
        tickets = {row[0] for row in held}
        self._members.start(tickets.intersection(known, query.running))
        new = [row for row in held if row[0] not in known]
        schema = self.settings.jobs.schema
        results = self.settings.results
        other_schema = b"" if query.reads == schema.id else schema.description
        mismatch = conversion_error(query.results, results) if query.results and results is not None else ""
        if other_schema or mismatch:
            while new:
                ticket = new.pop()[0]
                table.release(ticket, 0, False, now)
                self._members.end(ticket)
        elif (
            not new and self._may_lease(consumer) and table.lease(*consumer, query.count, JOB_BYTES_MAX, now)
        ):
            new = [row for row in table.held(*consumer) if row[0] not in tickets]
        while len(jobs := pack_events([row[3] for row in new])) > VALUE_BYTES_MAX:
            del new[len(new) // 2 :]
        leases = [JobLease(ticket, attempt, doubtful) for ticket, attempt, doubtful, _ in new]
        return LeaseResponse(incarnation, leases, jobs, sorted(known - tickets), other_schema, mismatch)

    def _may_lease(self, consumer: tuple[str, str]) -> bool:
        """Return whether a consumer may lease jobs.

        It may not while the dead-letter store is full, because a failed job would not fit into it.
        """
        self._dead_letter_exhausted()
        return consumer in self._members and not self._dead.is_full

    def settle(self, query: SettleQuery) -> SettleResponse:
        """Apply outcomes, and publish their results.

        :raises WouldBlock: if too many results wait for a commit; nothing was changed
        """
        # The requests of a batch member are not numbered in order.
        asker = (
            f"{BATCHES}{query.member}/{query.number}" if BATCH_MEMBER.match(query.member) else query.member
        )
        if (known := self._answers.recall(asker, query.number, SettleResponse)) is not None:
            return known
        if self._result_bytes > RESULT_BYTES:
            raise WouldBlock(f"{self.settings.name} is busy with other results", route=self.settings.name)
        table = self._table
        now = self._now
        rows = table.held(query.group, query.member) if query.incarnation == self._graph.incarnation else []
        held = {ticket: (attempt, job) for ticket, attempt, _, job in rows}
        answer = SettleResponse([], [])
        results: list[Event[Any]] = []
        for outcome in query.outcomes:
            ticket = outcome.ticket
            if ticket not in held:
                answer.expired.append(ticket)
                continue
            if outcome.how == "start":
                self._members.start([ticket])
                continue
            attempt, job = held.pop(ticket)
            self._members.end(ticket)
            if outcome.how == "dead_letter":
                self._rejected[job.id, query.group] = attempt
            if outcome.how != "ack":
                self._release(outcome, now)
                continue
            if not self._acknowledge(outcome, attempt, job, query, results):
                answer.refused.append(ticket)
        if self.settings.results is not None:
            derive_all(self._graph, self.settings.results, results, self.settings.name, ())
        self._leave_if_done(query)
        return self._answers.remember(asker, query.number, answer)

    def _acknowledge(
        self, outcome: Outcome, attempt: int, job: Event[Any], query: SettleQuery, results: list[Event[Any]]
    ) -> bool:
        """Acknowledge a job, and append its result. Return False if the result was rejected instead."""
        try:
            if outcome.result is not None:
                results.append(self._result(job, outcome.result, query.results))
        except (DecodeError, SchemaMismatch) as error:
            # After a takeover by another version, a different worker may still be able to do the job.
            retryable = isinstance(error, SchemaMismatch)
            if not retryable:
                self._rejected[job.id, query.group] = attempt
            reason = f"the result was rejected: {error.what[:REASON_CHARS_MAX]}"
            self._table.nack(outcome.ticket, retryable, reason, self._now)
            return False
        self._table.ack(outcome.ticket)
        return True

    def _release(self, outcome: Outcome, now: int) -> None:
        reason = outcome.reason or "given back"
        delay_ns = round((outcome.delay_s or 0) * 1e9)
        if outcome.how == "release":
            self._table.release(outcome.ticket, delay_ns, False, now)
        elif outcome.how == "retry" and outcome.delay_s is not None:
            self._table.retry_after(outcome.ticket, delay_ns, reason, now)
        else:
            self._table.nack(outcome.ticket, outcome.how == "retry", reason, now)

    def _result(self, job: Event[Any], data: bytes, description: bytes) -> Event[Any]:
        """Return the event for a result. This node signs it, so it checks the value itself.

        :raises SchemaMismatch: if the queue takes no results of that schema
        :raises DecodeError: if it is not a value
        """
        route = self.settings.results
        if route is None:
            raise SchemaMismatch(
                f"{self.settings.name} has no route for results", route=self.settings.jobs.text
            )
        payload = route.schema.converter(description)(data)
        route.schema.decode(payload)
        self._result_bytes += len(payload)
        return with_payload(job, route, payload)

    def redrive(self, letters: Sequence[DeadLetterRecord]) -> list[DeadLetterRecord]:
        """Give dead letters back to the groups in which they failed.

        :raises WouldBlock: while the jobs of an earlier redrive exceed the capacity
        """
        if self._room < 0:
            name = self.settings.name
            raise WouldBlock(f"{name} holds more jobs than its capacity", route=name)
        requeued = [letter for letter in letters if self._requeue(letter)]
        self._dead.remove(requeued)
        return requeued

    def _requeue(self, letter: DeadLetterRecord) -> bool:
        if (job := self._dead.event_of(letter)) is None:
            return False
        try:
            job = converted(job, self._dead.description_of(letter), self.settings.jobs)
        except DecodeError, SchemaMismatch:
            return False
        return self._table.redrive(letter.group, job, self._now)

    def cancel(self, request: str, jobs: Collection[str]) -> int:
        """Remove jobs and dead letters by their ids.

        Return how many were here. The others are removed when they are read.
        """
        if (known := self._answers.recall(request, 0, int)) is not None:
            return known
        chosen = set(jobs).__contains__
        removed = self._remove_jobs(chosen) | self._remove_dead(chosen)
        self._counters["cancelled"] += len(removed)
        if dropped := self._cancellations.add(job_id for job_id in jobs if job_id not in removed):
            self._counters["cancellations_dropped"] += dropped
        return self._answers.remember(request, 0, len(removed))

    @property
    def purged(self) -> int:
        """How many jobs were ever purged."""
        return self._counters["purged"]

    def purge(self) -> None:
        """Remove all jobs and dead letters, and the jobs that are read until `end_purge`."""
        removed = self._remove_dead(lambda _: True) | self._remove_jobs(lambda _: True)
        self._purge_until = self._now + PURGE_NS
        self._counters["purged"] += len(removed)

    def end_purge(self) -> None:
        """Keep the jobs that are read from now on."""
        self._purge_until = 0

    def _remove_jobs(self, chosen: Callable[[str], bool]) -> set[str]:
        removed = {job.id for job in self._entering if chosen(job.id)}
        if removed:
            self._set_entering([job for job in self._entering if job.id not in removed])
        for arrival, job in self._table.jobs():
            if chosen(job.id):
                self._table.remove(arrival)
                removed.add(job.id)
        self._members.forget_ended()
        return removed

    def _remove_dead(self, chosen: Callable[[str], bool]) -> set[str]:
        self._dead_letter_exhausted()
        letters = [letter for letter in self._dead.find() if chosen(letter.id)]
        self._dead.remove(letters, "discarded")
        return {letter.id for letter in letters}

    def gauges(self) -> dict[str, int]:
        """Return the number of jobs, of dead letters and of consumers."""
        return super().gauges() | {"jobs": self._table.depth, "consumers": len(self._members)}

    def backlog(self) -> int:
        """Return the jobs that wait or are leased."""
        return self._table.depth + len(self._entering)

    def queue_details(self) -> QueueDetails:
        """Return the current state."""
        table = self._table
        groups = tuple(
            GroupSnapshot(name, tuple(members), waiting, leased, *counts)
            for name, members, waiting, leased, counts in table.groups()
        )
        oldest_age_s = table.oldest_age(self._now) / 1e9
        return QueueDetails(table.depth, table.set_aside, self.settings.config.capacity, oldest_age_s, groups)
