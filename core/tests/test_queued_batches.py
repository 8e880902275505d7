"""A queue that holds batches as columns behaves like one that got their events one by one."""

import random
from typing import Any

import pytest

from meshfold.core import FlowPolicy, Graph, ManualClock, Schema, event_document, route


def observed(seed: int, overflow: Any, *, batched: bool) -> list[object]:
    """Publish and read at random, here and behind an inlet. Return everything that readers can see."""
    chance = random.Random(seed)
    seen = list[object]()
    schema: Schema[Any] = Schema.bytes() if seed % 2 else Schema.float()
    r = route("kiln", "test", "values", schema=schema)
    with Graph(seed=1, clock=ManualClock()) as graph, Graph(seed=2, clock=ManualClock()) as remote:
        graph.publish(r, b"old" if seed % 2 else 0.5)
        streams = [one.stream(r, capacity=12, overflow=overflow) for one in (graph, remote)]
        tap = graph.links.tap(r, capacity=12, flow=FlowPolicy(overflow=overflow))
        inlet = remote.links.inlet(r)
        if not batched:
            # A direct observer needs an object for each event.
            for one in (graph, remote):
                one.observe(r, lambda event: None)
        for _ in range(60):
            times = [chance.randrange(1000) for _ in range(chance.randrange(8))]
            graph.publish_many(
                r, [chance.randbytes(at % 50) if seed % 2 else at / 2 for at in times], times=times
            )
            if batch := tap.drain(chance.randrange(12), chance.randrange(1200)):
                seen.append((batch.count, batch.first_seq, batch.last_seq, batch.meta, batch.payload))
                inlet.push(batch.meta, batch.payload, producer=batch.producer, incarnation=batch.incarnation)
            for stream in streams:
                events = [event for _ in range(chance.randrange(8)) for event in stream.poll() or ()]
                seen += [(event_document(event), event.seq_link) for event in events]
            counters = (tap.counters(), *(stream.counters for stream in streams))
            seen += [(one.offered, one.delivered, one.pending, one.dropped) for one in counters]
    return seen


@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "latest"])
@pytest.mark.seeds(range(4))
def test_readers_see_no_difference(seed: int, overflow: Any) -> None:
    assert observed(seed, overflow, batched=True) == observed(seed, overflow, batched=False)
