"""The set of invalid ranges is bounded, forgets nothing, and is fair."""

import random

from meshfold_mesh.consumers.pipelines.corrections.invalid_ranges import (
    RANGES_MAX,
    WAIT_NS_MAX,
    Invalid,
    InvalidRanges,
)
from meshfold_mesh.consumers.ranges import Keys, Range

SECOND = 10**9


def invalid(producer: bytes, key: str, time_ns: int) -> Invalid:
    return Invalid("out", Range(Keys("key", key), time_ns, time_ns), time_ns, producer, 0)


def test_a_flood_stays_covered_and_does_not_widen_the_ranges_of_others() -> None:
    draw = random.Random(1)
    ranges = InvalidRanges()
    quiet = [invalid(b"quiet", "tea", number * 10**12) for number in range(10)]
    flood = [invalid(b"flood", f"k{draw.randrange(2000)}", draw.randrange(10**15)) for _ in range(5000)]
    points = [own.results for own in (*quiet, *flood)]
    for own in (*quiet, *flood):
        ranges.add(own, 0)
        assert len(ranges) <= RANGES_MAX

    find = ranges.covering("out")
    assert all(find(point.keys.text, point.since_ns) for point in points)
    assert [own.results for own in ranges if own.producer == b"quiet"] == points[:10]


def test_producers_take_turns() -> None:
    ranges = InvalidRanges()
    for number in range(5):
        ranges.add(invalid(b"flood", "coffee", number * 10**12), 0)
    ranges.add(invalid(b"quiet", "tea", 10**14), 0)

    turns = []
    while taken := ranges.take(SECOND, lambda _: 1):
        turns.append(taken[0].producer)
        ranges.finish()

    assert turns == [b"flood", b"quiet", *[b"flood"] * 4]


def test_a_key_that_stays_invalid_waits_longer_up_to_a_limit() -> None:
    ranges = InvalidRanges()
    now_ns = 0
    waits = []
    for _ in range(9):
        ranges.add(invalid(b"flood", "coffee", 0), now_ns)
        waits.append(ranges.next_ns - now_ns)
        now_ns = int(ranges.next_ns)
        assert ranges.take(now_ns, lambda _: 1)
        ranges.finish()

    assert waits == [min(2**number * SECOND, WAIT_NS_MAX) for number in range(9)]
    ranges.add(invalid(b"flood", "coffee", 0), now_ns + 2 * WAIT_NS_MAX)
    assert ranges.next_ns == now_ns + 2 * WAIT_NS_MAX + SECOND


def test_a_range_that_waits_for_lost_input_delays_no_other() -> None:
    ranges = InvalidRanges()
    lost = invalid(b"truck", "heat", 0)
    lost.attempts = 2
    ranges.add(lost, 0, wait_ns=300 * SECOND)
    ranges.add(late := invalid(b"truck", "heat", 10**12), 0)

    assert ranges.take(SECOND, lambda _: 1) == [late]
    ranges.finish()
    assert ranges.next_ns == 300 * SECOND
