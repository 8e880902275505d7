"""Flow accounting for the reader of a live route.

`LiveAccounts` compares the events that the reader received with the tallies that the producers report.

Invariant: for each incarnation, `offered = delivered + dropped + pending`. Any difference is reported as
`unexplained`.
"""

from collections import Counter
from collections.abc import Container
from typing import Any, Final, NamedTuple

from meshfold_core.graph import Graph
from meshfold_core.kernel.edge import sum_counters
from meshfold_core.links.inlet import Inlet
from meshfold_core.model.route import Route
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.live.catch_up import Producer
from meshfold_mesh.live.rate import RateMeter
from meshfold_mesh.live.send_queue import TAP_EVENTS_MAX
from meshfold_mesh.protocol.records import Tally
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_native import forget_producer

__all__ = ("LiveAccounts", "MissingKeys")

#: Maximum number of incarnations per producer whose last tally is kept.
INCARNATIONS_MAX: Final = 64
#: Above this number, incarnations that have a successor are evicted, because an inlet rejects more than 256.
TRACKED_MAX: Final = 192


class MissingKeys(NamedTuple):
    """The state of the frames that arrived before their key."""

    #: Producers whose last tally covers frames that are still waiting.
    producers: Container[Producer]
    #: Number of events whose key never arrived.
    discarded: int


class LiveAccounts:
    """The flow accounting of one incoming bridge.

    The inlet counts the events. This class adds the information that only the mesh has.
    """

    def __init__(self, graph: Graph, clock: HybridClock, route: Route[Any], inlet: Inlet) -> None:
        self._graph = graph
        self._clock = clock
        self._route = route
        self._inlet = inlet
        self.rate = RateMeter(clock.mono_ns())
        self.frames = 0
        self._tallies: dict[Producer, Tally] = {}
        self._unknown_tails: dict[Producer, int] = {}
        #: Number of initial events that never arrived, for producers that started while this bridge was
        #: reading.
        self._lost_heads: dict[Producer, int] = {}
        #: Events that were counted as lost and later arrived with the retained values.
        self._refetched: Counter[Producer] = Counter()
        #: Events that arrived with an incompatible schema. The inlet counts them as lost.
        self._unreadable: Counter[Producer] = Counter()
        #: For some frames that this bridge may have missed: the first number, and when it was sent.
        self.send_times: dict[Producer, list[tuple[int, int]]] = {}
        #: Totals of the evicted incarnations.
        self._former_delivered = 0
        self._former_dropped: Counter[str] = Counter()

    def newest_tally(self, producer: Producer) -> Tally | None:
        """Return the last tally of an incarnation, or None if none is kept."""
        return self._tallies.get(producer)

    def lost_head(self, producer: Producer, events: int) -> None:
        """Count the initial events of an incarnation that never arrived. Later calls have no effect."""
        self._lost_heads.setdefault(producer, events)

    def refetched(self, producer: Producer, events: int) -> None:
        """Count lost events that came with the retained values."""
        self._refetched[producer] += events

    def unreadable(self, producer: Producer, first_seq: int, last_seq: int) -> None:
        """Count events that arrived with an incompatible schema."""
        self._inlet.expect(*producer, first_seq - 1)
        self._unreadable[producer] += max(0, last_seq - max(first_seq - 1, self._inlet.last_seq(*producer)))
        self._inlet.expect(*producer, last_seq)

    def _dropped(self, producer: Producer, by_inlet: dict[str, int]) -> Counter[str]:
        dropped = Counter(by_inlet)
        unreadable = min(self._unreadable[producer], dropped["link_loss"])
        dropped.update(link_loss=-unreadable, schema=unreadable)
        return +dropped

    def crashed(self, producer: Producer) -> None:
        """Record that an incarnation may have sent more than its last tally says."""
        if producer in self._tallies:
            self._unknown_tails.setdefault(producer, TAP_EVENTS_MAX)

    def totals(self) -> tuple[int, dict[str, int]]:
        """Return the number of delivered events and the dropped events by reason, for all producers."""
        delivered = self._former_delivered
        dropped = Counter(link_loss=sum(self._lost_heads.values())) + self._former_dropped
        for known in self._inlet.producers():
            delivered += known.counters.delivered
            dropped += self._dropped(Producer(known.producer, known.incarnation), known.counters.dropped)
        return delivered, dict(dropped)

    def rows(self, reader: str, keyless: MissingKeys) -> list[FlowRow]:
        """Return one row for each incarnation of a producer."""
        return [
            self._row(
                reader, Producer(known.producer, known.incarnation), known.counters, known.last, keyless
            )
            for known in self._inlet.producers()
        ]

    def empty_row(self, reader: str, keyless: MissingKeys) -> FlowRow:
        """Return a row without a producer."""
        return self._row(reader, Producer(b"", b""), sum_counters([]), 0, keyless)

    def make_room(self) -> None:
        """Evict the oldest incarnations, so that a producer can restart any number of times.

        Their events remain part of `totals`.
        """
        tracked = self._inlet.producers()
        newest = {known.producer: known.incarnation for known in tracked}
        former = [known for known in tracked if known.incarnation != newest[known.producer]]
        for known in former[: max(0, len(tracked) - TRACKED_MAX)]:
            producer = Producer(known.producer, known.incarnation)
            self._former_delivered += known.counters.delivered
            self._former_dropped.update(
                self._dropped(producer, known.counters.dropped), link_loss=self._lost_heads.pop(producer, 0)
            )
            del self._unreadable[producer]
            del self._refetched[producer]
            self.send_times.pop(producer, None)
            forget_producer(self._graph, self._route, *producer)

    def keep(self, producer: Producer, tally: Tally) -> None:
        """Store the newest tally of an incarnation, and evict the producer's oldest incarnations."""
        if producer not in self._tallies:
            known = [earlier for earlier in self._tallies if earlier.tag == producer.tag]
            for earlier in known[: max(0, len(known) + 1 - INCARNATIONS_MAX)]:
                del self._tallies[earlier]
                self._unknown_tails.pop(earlier, None)
        self._tallies[producer] = tally
        # The producer was only silent and did not crash, so its tally shows how much it sent.
        self._unknown_tails.pop(producer, None)

    def _row(
        self, reader: str, producer: Producer, counters: Any, last_seq: int, keyless: MissingKeys
    ) -> FlowRow:
        tally = self._tallies.get(producer)
        lost = dict(self._dropped(producer, counters.dropped))
        head = self._lost_heads.get(producer, 0)
        lost["link_loss"] = lost.get("link_loss", 0) + head
        offered = counters.offered
        pending = counters.pending
        published = counters.offered
        if tally is not None and tally.first_seq:
            attach = self._inlet.attach_seq(*producer)
            have = last_seq - attach + 1
            proven = tally.first_seq + tally.offered - attach
            # The tally may be older than the last frames, whose events were published, too.
            published = max(tally.published, last_seq)
            # Use the newer of the two views, because events that were pending at the producer may have
            # arrived since. Missing events beyond those are unexplained.
            offered = max(proven, have)
            waiting = max(0, tally.sent_seq - last_seq) if producer in keyless.producers else 0
            pending = min(tally.pending + waiting, offered - have)
            lost = _with_reasons(lost, tally.dropped, unseen=offered - have - pending)
            if not tally.sent_seq:
                # After an outage, the producer holds the frames that it will send again.
                pending = max(pending, offered - counters.delivered - sum(lost.values()) + head)
        offered += head
        unknown = min(lost.get("link_loss", 0), keyless.discarded)
        if unknown:
            lost["link_loss"] -= unknown
            lost["epoch_unknown"] = unknown
        lost = {reason: count for reason, count in lost.items() if count}
        return FlowRow(
            route=self._route.text,
            reader=reader,
            producer=producer.tag.hex(),
            incarnation=producer.incarnation.hex(),
            producer_name="",
            ended=False,
            published=published,
            offered=offered,
            delivered=counters.delivered,
            replayed=counters.replayed,
            dropped=lost,
            refetched=min(self._refetched[producer], lost.get("link_loss", 0)),
            pending=pending,
            unexplained=offered - counters.delivered - sum(lost.values()) - pending,
            unknown_tail=self._unknown_tails.get(producer, 0),
            rate_hz=self.rate.rate_hz(self._clock.mono_ns()),
            latency_ms=self.rate.latency_ms(),
            lag_s=0.0,
            lag_unknown=False,
        )


def _with_reasons(lost: dict[str, int], dropped: dict[str, int], *, unseen: int) -> dict[str, int]:
    """Attribute lost events to the drop reasons that the producer reported.

    Gaps are attributed first, and then events that are newer than the last received frame.
    """
    reasons = dict(lost)
    for reason, count in dropped.items():
        gaps = min(reasons.get("link_loss", 0), count)
        if gaps:
            reasons["link_loss"] -= gaps
        ahead = min(unseen, count - gaps)
        unseen -= ahead
        reasons[reason] = reasons.get(reason, 0) + gaps + ahead
    return reasons
