"""A slow reader of large frames skips old ones, so that little waits for it at the broker."""

import pytest

from meshfold_mesh.live.load_shedder import LoadShedder

FRAME_BYTES = 6 << 20
FRAME_MS = 33
BROKER_BYTES_MAX = 64 << 20


def watch(handling_ms: int, *, clock_step_ms: int = 0) -> tuple[list[int], int]:
    """Return the frames that a reader has taken of 600, and the most bytes that have waited for it."""
    lateness = LoadShedder()
    taken: list[int] = []
    now_ms = most_bytes = 0
    for number in range(1, 601):
        sent_ms = number * FRAME_MS
        now_ms = max(now_ms, sent_ms + 5)
        most_bytes = max(most_bytes, (now_ms - sent_ms) // FRAME_MS * FRAME_BYTES)
        stamp_ms = 10**12 + sent_ms + (clock_step_ms if number > 300 else 0)
        skips = {lateness.skips(number, stamp_ms, FRAME_BYTES // 12, now_ms) for _ in range(12)}
        now_ms += 4
        if skips == {False}:
            taken.append(number)
            now_ms += handling_ms
        assert len(skips) == 1
    return taken, most_bytes


def test_a_reader_that_keeps_up_skips_nothing() -> None:
    assert len(watch(25)[0]) == 600


@pytest.mark.parametrize("handling_ms", [40, 80])
def test_a_slow_reader_takes_what_it_can_and_the_broker_keeps_it(handling_ms: int) -> None:
    taken, most_bytes = watch(handling_ms)
    assert most_bytes < BROKER_BYTES_MAX
    assert len(taken) > 0.8 * 600 * FRAME_MS / (handling_ms + 4)


@pytest.mark.parametrize("clock_step_ms", [-20_000, 20_000])
def test_a_step_of_the_producers_clock_costs_a_second_at_most(clock_step_ms: int) -> None:
    assert len(watch(5, clock_step_ms=clock_step_ms)[0]) >= 600 - 1000 // FRAME_MS - 2
