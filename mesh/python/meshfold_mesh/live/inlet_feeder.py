"""Pushes what a live route receives into the graph, and keeps its count of lost events right.

A producer numbers its events, and the inlet counts each skipped number as lost. That suffices for frames.
But a reader also fetches the producer's *retained values*, which are the newest event of each key: when it
attaches, and again after a loss. Suppose that it has received events 5 and 7, and then fetches 2, 6 and 8.
Event 2 is from before it attached, so it is only delivered. Event 6 is delivered and counted as `refetched`,
which reports subtract from the lost events. Event 8 has overtaken its frame, and is left to that frame.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import DecodeError, SchemaMismatch, TaintExceeded, WouldBlock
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
from meshfold_mesh.live.retained_client import RetainedEvent, RetainedValues
from meshfold_mesh.member.refusals import Refusals
from meshfold_native import push_live_loss, wall_ns
from meshfold_security import Opened

__all__ = ("InletFeeder",)

PRODUCERS_MAX: Final = 1024


class InletFeeder:
    """Fills the inlet of one incoming bridge.

    :param with_payloads: False for a reader that may only see metadata
    """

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
        #: A cache of the numbers that the inlet expects.
        self._next_seqs = BoundedDict[Producer, int](PRODUCERS_MAX)

    def mark_loss(self, producer: Producer, next_seq: int) -> None:
        """Taint the windows that lack the events of a producer before this number."""
        push_live_loss(self._graph, self._route, producer.tag, self._route.addr.tag, next_seq)

    def push(self, opened: Opened, taints: Sequence[Taint]) -> InletReceipt | None:
        """Push a batch of events into the graph. Return None if the batch is rejected.

        :raises SchemaMismatch: if its schema is incompatible with the route. Its events count as dropped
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
        producer = Producer(batch.producer, batch.incarnation)
        if (
            batch.first_seq != self._next_seqs.get(producer)
            and 0 < self._inlet.last_seq(*producer) < batch.first_seq - 1
        ):
            self.mark_loss(producer, batch.first_seq)
        try:
            taken = self.intake.push(self._inlet, batch, taints)
        except DecodeError:
            self._reject("batch", self._route.text)
        except SchemaMismatch:
            self._reject("schema", self._route.text)
            self._accounts.unreadable(producer, batch.first_seq, batch.last_seq)
            raise
        except WouldBlock, TaintExceeded:
            # The inlet is full because its readers are slow, or the route does not allow the events' taints.
            # The events count as lost once a later frame or tally shows the gap in the sender's numbers.
            self._reject("limit", self._route.text)
        else:
            self._next_seqs[producer] = batch.first_seq + batch.count
            self._accounts.frames += 1
            self._clock.witness(header.hlc)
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

        :param next_seq: the number from which the producer sends its events in frames
        :param follows: whether its frames are already delivered as they arrive. If not, the caller has
            removed the values that are in the frames that it has buffered
        """
        # 1. Omit the values that have overtaken their frames. If a frame is lost, they are fetched again.
        events = retained.events
        lost = set[int]()
        if follows and (attach_seq := self._inlet.attach_seq(*producer)):
            next_seq = self._inlet.last_seq(*producer) + 1
            events = [event for event in events if event.seq < next_seq]
            lost = self._absent(producer, {event.seq for event in events if event.seq >= attach_seq})
        # 2. Push the others. The inlet ignores a value if the graph has the same or a newer one for its key.
        self._inlet.push_retained(
            list(self._valid_sections(producer, retained.schema_id, events)),
            producer=producer.tag,
            incarnation=producer.incarnation,
            next_seq=next_seq,
            taints=(*self.intake.taints, *taints),
        )
        # 3. Count the lost events that the graph has now.
        self._accounts.refetched(producer, len(lost - self._absent(producer, lost)))
        # 4. The inlet cannot see the loss of the first frames, because it counts from the first that arrives.
        if retained.began is not None:
            sent_seq = retained.began.first_seq
            attach_seq = self._inlet.attach_seq(*producer)
            fetched = sum(sent_seq <= event.seq < attach_seq for event in events)
            self._accounts.lost_head(producer, max(0, attach_seq - sent_seq - fetched))

    def _valid_sections(
        self, producer: Producer, schema_id: bytes, events: Sequence[RetainedEvent]
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the metadata of each valid value, and its payload in the schema of the route."""
        for event in events:
            batch = Batch(
                seq=0,
                route=self._route,
                sender=producer.tag,
                producer=producer.tag,
                incarnation=producer.incarnation,
                first_seq=event.seq,
                count=1,
                schema_id=schema_id,
                meta=event.meta,
                payload=event.payload,
            )
            payload, invalid = self.intake.payloads(batch) if self._with_payloads else (None, ())
            if not invalid:
                yield event.meta, payload

    def latest(self) -> Event[Any] | None:
        """The newest event of the route in the graph."""
        return self._graph.latest(self._route)

    def _absent(self, producer: Producer, numbers: set[int]) -> set[int]:
        """Return those event numbers of a producer that are not the latest of any key in the graph."""
        latest = self._graph.latest_by_key(self._route).values() if numbers else ()
        return numbers - {event.seq for event in latest if (event.producer, event.incarnation) == producer}
