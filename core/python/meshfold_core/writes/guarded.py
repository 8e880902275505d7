"""Guarded writes, which are published once their preconditions hold.

A write is retried until it is acknowledged, and dropped when it expires. The scheduler runs in epochs, which
only move forward. An epoch is triggered by a call, or by an epoch route that the scheduler follows. A failed
write is reported on the debug plane with its reason, and published on its dead-letter route if it has one.
"""

import threading
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

from meshfold_core.errors import QueueFull, WiringError
from meshfold_core.kernel.edge import Edge
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, route
from meshfold_core.schema import Schema
from meshfold_core.writes.guarded_write import GuardedWrite, epoch_after
from meshfold_core.writes.write_store import WriteStore
from meshfold_native import now_ns, publish_owned, room_for

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.stores.keyspace import Keyspace

__all__ = ("Scheduler", "SchedulerRun", "SchedulerSnapshot")

#: Maximum number of waiting writes.
PENDING_MAX: Final = 2048
Outcome = Literal["sent", "acknowledged", "expired", "exhausted"]


@dataclass(frozen=True, slots=True)
class SchedulerRun:
    """The result of one epoch: its number, the published events,
    and the number of ended writes by outcome.
    """

    epoch: int
    sent: tuple[Event[Any], ...]
    ended: dict[Outcome, int]


@dataclass(frozen=True, slots=True)
class SchedulerSnapshot:
    """The current state of the scheduler.

    Each row of `pending` has the number of the write, its target, the guards that do not hold, its attempts,
    and the earliest epoch of the next attempt.
    """

    epoch: int
    pending: tuple[tuple[int, str, tuple[str, ...], int, int], ...]
    ended: dict[Outcome, int]


class Scheduler:
    """Runs the guarded writes of one graph."""

    def __init__(self, graph: Kernel) -> None:
        self._graph = graph
        self._lock = threading.RLock()
        self._pending: list[GuardedWrite[Any]] = []
        self._number = 0
        self._ended: dict[Outcome, int] = {"sent": 0, "acknowledged": 0, "expired": 0, "exhausted": 0}
        #: the epoch of the last run
        self.epoch = 0
        self._kept: WriteStore | None = None

    def persist(self, store: Keyspace, routes: Iterable[Route[Any]]) -> int:
        """Store waiting writes durably; see `Writes.persist`."""
        kept = WriteStore(store, self._graph.name)
        with self._lock:
            if self._kept is not None or self._pending:
                raise WiringError(
                    "guarded writes are waiting already",
                    fix="call persist() before the first guarded write",
                    item="store",
                )
            self._pending = kept.load(self._graph, {r.addr.tag: r for r in routes})
            self._number = max([self._number, *(write.number for write in self._pending)])
            self.epoch = max(self.epoch, kept.epoch)
            self._kept = kept
        return len(self._pending)

    def put[T](self, target: Route[T], value: T, **guards: Any) -> GuardedWrite[T]:
        """Add a write; see `Writes.publish`."""
        target.encode_value(value)
        if guards["retry"].times > 0 and guards["ack_route"] is None:
            raise WiringError(
                "a write with several attempts needs an acknowledgement route",
                fix="pass ack_route=",
                item="ack_route",
            )
        with self._lock:
            if len(self._pending) >= PENDING_MAX:
                raise QueueFull(
                    f"{PENDING_MAX} guarded writes are waiting already",
                    fix="run the scheduler, or let them expire",
                    route=target.text,
                    capacity=PENDING_MAX,
                )
            self._number += 1
            ack = self._mark(guards["ack_route"])
            after = self._mark(guards["after_ack"])
            write = GuardedWrite(self._number, target, value, baseline=ack, after_baseline=after, **guards)
            self._save([(write, False)], [])
            self._pending.append(write)
            return write

    def _save(self, writes: Iterable[tuple[GuardedWrite[Any], bool]], gone: Iterable[int]) -> None:
        if self._kept is not None:
            self._kept.save(writes, gone, self.epoch)

    def cancel(self, write: GuardedWrite[Any]) -> bool:
        """Remove a waiting write. Return False if it was not waiting any more."""
        with self._lock:
            there = write in self._pending
            if there:
                self._save([], [write.number])
                self._pending.remove(write)
            return there

    def _mark(self, r: Route[Any] | None) -> tuple[bytes, bytes, int] | None:
        latest = None if r is None else self._graph.latest(r)
        return None if latest is None else (latest.producer, latest.incarnation, latest.seq)

    def _newer(self, r: Route[Any], baseline: tuple[bytes, bytes, int] | None) -> bool:
        now = self._mark(r)
        if now is None or now == baseline:
            return False
        return baseline is None or now[:2] != baseline[:2] or now[2] > baseline[2]

    def _is_accepted(self, write: GuardedWrite[Any]) -> bool:
        """Return whether a write has a new acknowledgement, other than the False of a refusal."""
        if write.ack_route is None or not self._newer(write.ack_route, write.baseline):
            return False
        ack = self._graph.latest(write.ack_route)
        return ack is None or ack.route.schema.kind != "bool" or ack.value is not False

    def missing(self, write: GuardedWrite[Any], epoch: int) -> tuple[str, ...]:
        """Return the guards of a write that do not hold in an epoch."""
        unmet: list[str] = []
        if epoch < write.not_before_epoch:
            unmet.append(f"not_before_epoch:{write.not_before_epoch}")
        now = now_ns(self._graph)
        if write.not_before is not None and now < write.not_before:
            unmet.append(f"not_before:{write.not_before}")
        if write.watermark is not None:
            latest = self._graph.latest(write.watermark[0])
            if latest is None or latest.value < write.watermark[1]:
                unmet.append(f"watermark:{write.watermark[1]}")
        if write.after_ack is not None and not self._newer(write.after_ack, write.after_baseline):
            unmet.append(f"after_ack:{write.after_ack.text}")
        if write.needs_credit and room_for(self._graph, write.target) == 0:
            unmet.append("credit")
        if write.attempts and now < write.backoff_ends:
            unmet.append(f"backoff:{write.backoff_ends}")
        return tuple(unmet)

    def run(self, epoch: int | None = None) -> SchedulerRun:
        """Run one epoch: publish the writes whose guards hold, and end those that are finished.

        A write is finished when it is acknowledged, expired or out of attempts.

        Writes are processed in the order they were created.

        :param epoch: the number of the epoch. The default is the next one
        :raises WiringError: if the number is not greater than the last one
        """
        with self._lock:
            now = self.epoch = epoch_after(self.epoch, epoch)
            before = dict(self._ended)
            sent: list[Event[Any]] = []
            done: list[int] = []
            for write in list(self._pending):
                outcome = self._advance(write, now, sent)
                if outcome is not None:
                    self._pending.remove(write)
                    self._ended[outcome] += 1
                    done.append(write.number)
            changed = [(write, False) for write in self._pending if write.last_epoch == now]
            self._save(changed, done)
            ended: dict[Outcome, int] = {
                name: count - before[name] for name, count in self._ended.items() if count > before[name]
            }
            return SchedulerRun(now, tuple(sent), ended)

    def _advance(self, write: GuardedWrite[Any], epoch: int, sent: list[Event[Any]]) -> Outcome | None:
        if write.attempts and self._is_accepted(write):
            return "acknowledged"
        if write.expires_at_epoch is not None and epoch > write.expires_at_epoch:
            self._fail(write, "expired")
            return "expired"
        if write.attempts > write.retry.times:
            if now_ns(self._graph) < write.backoff_ends:
                return None
            self._fail(write, "exhausted")
            return "exhausted"
        if self.missing(write, epoch):
            return None
        gated = write.not_before_epoch or write.attempts or write.after_ack is not None
        guards = [f"not_before_epoch:{write.not_before_epoch}"] if write.not_before_epoch else []
        if write.expires_at_epoch is not None:
            guards.append(f"expires_at_epoch:{write.expires_at_epoch}")
        taints = ["SCHED_GATED" if gated else "SCHED_READY", *write.taints]
        if write.repeated:
            taints.append("DELIVERY_DUPLICATED")
            write.repeated = False
        self._save([(write, True)], [])
        event = publish_owned(
            self._graph,
            write.target,
            write.value,
            parents=write.parents,
            epoch=epoch,
            guards=guards,
            taints=taints,
            labels=write.labels,
            correlation=write.correlation,
        )
        sent.append(event)
        write.sent = event
        write.last_epoch = epoch
        write.last_time = now_ns(self._graph)
        write.attempts += 1
        return "sent" if write.ack_route is None else None

    def _fail(self, write: GuardedWrite[Any], why: Outcome) -> None:
        told = {
            "write": write.number,
            "target": write.target.text,
            "outcome": why,
            "attempts": write.attempts,
        }
        envelope: Envelope = {
            "parents": [*write.parents, *([write.sent.id] if write.sent is not None else [])],
            "taints": ["SCHED_EXPIRED", *write.taints],
            "labels": write.labels,
            "correlation": write.correlation,
        }
        self._graph.publish(debug_route(write.target), told, **envelope)
        if write.dead_letter is not None:
            self._graph.publish(write.dead_letter, write.value, **envelope)

    def snapshot(self) -> SchedulerSnapshot:
        """Return the waiting writes, each with the guards that do not hold in the next epoch."""
        with self._lock:
            rows = [self._row(write) for write in self._pending]
            return SchedulerSnapshot(self.epoch, tuple(rows), dict(self._ended))

    def _row(self, write: GuardedWrite[Any]) -> tuple[int, str, tuple[str, ...], int, int]:
        earliest = max(write.not_before_epoch, self.epoch + 1)
        return (
            write.number,
            write.target.text,
            self.missing(write, self.epoch + 1),
            write.attempts,
            earliest,
        )

    def follow(self, epochs: Route[int]) -> Edge:
        """Run an epoch whenever the int on `epochs` grows. Other values are ignored."""

        def run(event: Event[int]) -> None:
            if event.value > self.epoch:
                self.run(event.value)

        return self._graph.observe(epochs, run)


def debug_route(target: Route[Any]) -> Route[dict[str, Any]]:
    """Return the route on which the outcomes of failed writes to `target` are published."""
    addr = target.addr
    return route(
        addr.owner,
        addr.family,
        addr.stream,
        schema=Schema.json(dict[str, Any]),
        plane="debug",
        variant="debug",
    )
