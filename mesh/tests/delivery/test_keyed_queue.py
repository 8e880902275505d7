"""`KeyedQueue` takes the same events as a scan of one list would."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

import meshfold as mf
from meshfold_mesh.delivery.keyed_queue import KeyedQueue, WaitingEvent

pytestmark = pytest.mark.slow

ROUTE = mf.route("edge/line/count", int)
BATCH = 3


@given(st.lists(st.sampled_from(["a", "bc", "aabd", "take", "take", "done", "again"]), min_size=30))
def test_the_oldest_events_of_lanes_that_are_not_held_are_taken(steps: list[str]) -> None:
    queue = KeyedQueue[None](keyless_in_order=True, most=BATCH)
    keys: dict[int, str | None] = {}
    calls: list[list[WaitingEvent[None]]] = []
    with mf.Graph() as graph:
        for step in steps:
            held = {waiting.lane for call in calls for waiting in call}
            free = sorted(seq for seq, key in keys.items() if key not in held)
            assert (queue.first is None) == (not free)
            assert len(free) <= queue.free_events <= len(keys)
            if step == "take" and free:
                calls.append(queue.take())
                assert [waiting.event.seq for waiting in calls[-1]] == free[:BATCH]
            elif step in ("done", "again") and calls:
                queue.release(call := calls.pop(0), again=step == "again")
                for waiting in call if step == "done" else ():
                    del keys[waiting.event.seq]
            elif step not in ("take", "done", "again"):
                events = [graph.publish(ROUTE, 0, key=key) for key in step]
                keys |= {event.seq: event.key for event in events}
                queue.add(events, None, 0.0, None)
