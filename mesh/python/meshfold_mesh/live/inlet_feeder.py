"""Pushes decrypted batches and retained values into the graph, and counts accepted and rejected ones."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from meshfold_core.errors import (
    DecodeError,
    SchemaMismatch,
    TaintExceeded,
    WouldBlock,
)
from meshfold_core.graph import Graph
from meshfold_core.links.inlet import Inlet, InletReceipt
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.live.accounts import LiveAccounts
from meshfold_mesh.live.catch_up import Producer
from meshfold_mesh.live.retained_client import RetainedValues
from meshfold_mesh.member.refusals import Refusals
from meshfold_native import wall_ns
from meshfold_security import Opened

__all__ = ("InletFeeder",)


class InletFeeder:
    """Fills the inlet of one incoming bridge."""

    def __init__(
        self,
        graph: Graph,
        clock: HybridClock,
        route: Route[Any],
        inlet: Inlet,
        accounts: LiveAccounts,
        refusals: Refusals,
        *,
        with_payloads: bool,
    ) -> None:
        self._graph = graph
        self._clock = clock
        self._route = route
        self._inlet = inlet
        self._accounts = accounts
        self._reject = refusals.reject
        self._with_payloads = with_payloads
        self.intake = Intake(route, refusals)

    def push(self, opened: Opened, taints: Sequence[Taint]) -> InletReceipt | None:
        """Push a batch of events into the graph. Return None if the batch is rejected.

        :raises SchemaMismatch: if its schema is incompatible with the route; its events are counted as
            dropped
        """
        header = opened.header
        batch = Batch(
            seq=0,
            route=self._route,
            sender=header.sender_tag,
            producer=header.sender_tag,
            incarnation=header.incarnation,
            first_seq=header.first_seq,
            count=header.n_events,
            schema_id=header.schema_id,
            meta=opened.meta,
            payload=opened.payload,
        )
        try:
            taken = self.intake.push(self._inlet, batch, taints)
        except DecodeError:
            self._reject("batch", self._route.text)
        except SchemaMismatch:
            self._reject("schema", self._route.text)
            self._accounts.unreadable(
                Producer(batch.producer, batch.incarnation), batch.first_seq, batch.last_seq
            )
            raise
        except (WouldBlock, TaintExceeded):
            # The inlet is full because its readers are slow, or the route does not allow the events' taints.
            # The events become a gap in the sender's numbers, and count as lost on the link.
            self._reject("limit", self._route.text)
        else:
            self._accounts.frames += 1
            self._clock.witness(opened.header.hlc)
            newest = self._graph.latest(self._route)
            latency_ns = (
                wall_ns(self._graph) - newest.time if newest is not None and taken.delivered else None
            )
            self._accounts.rate.record(self._clock.mono_ns(), taken.delivered, latency_ns)
            return taken
        return None

    def push_retained(
        self,
        producer: Producer,
        retained: RetainedValues,
        next_seq: int,
        taints: Sequence[Taint],
        *,
        follows: bool,
    ) -> None:
        """Push the retained values of a producer into the graph.

        :param follows: whether its frames are delivered as they arrive
        """
        events = retained.events
        missing = set[int]()
        if follows and (attach := self._inlet.attach_seq(*producer)):
            # A response can overtake frames. Their events will either still arrive, or be detected as missing
            # and fetched then.
            next_seq = self._inlet.last_seq(*producer) + 1
            events = [event for event in events if event.seq < next_seq]
            missing = self._not_latest(producer, {event.seq for event in events if event.seq >= attach})
        batches: list[tuple[bytes, bytes | None]] = []
        for event in events:
            batch = Batch(
                seq=0,
                route=self._route,
                sender=producer.tag,
                producer=producer.tag,
                incarnation=producer.incarnation,
                first_seq=event.seq,
                count=1,
                schema_id=retained.schema_id,
                meta=event.meta,
                payload=event.payload,
            )
            payload, invalid = self.intake.payloads(batch) if self._with_payloads else (None, ())
            if not invalid:
                batches.append((event.meta, payload))
        self._inlet.push_retained(
            batches,
            producer=producer.tag,
            incarnation=producer.incarnation,
            next_seq=next_seq,
            taints=(*self.intake.taints, *taints),
        )
        self._accounts.refetched(producer, len(missing - self._not_latest(producer, missing)))
        if retained.began is not None:
            first = retained.began.first_seq
            attach = self._inlet.attach_seq(*producer)
            fetched = sum(first <= event.seq < attach for event in events)
            self._accounts.lost_head(producer, max(0, attach - first - fetched))

    def latest(self) -> Event[Any] | None:
        """The newest event of the route in the graph."""
        return self._graph.latest(self._route)

    def _not_latest(self, producer: Producer, numbers: set[int]) -> set[int]:
        """Return those event numbers of a producer that are not the latest of a key in this graph."""
        latest = self._graph.latest_by_key(self._route).values() if numbers else ()
        return numbers - {event.seq for event in latest if (event.producer, event.incarnation) == producer}
