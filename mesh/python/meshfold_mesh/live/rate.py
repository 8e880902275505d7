"""Measures the event rate and the latency of an incoming route, with one sample per frame."""

from bisect import bisect_left
from collections import deque
from typing import Final

from meshfold_mesh.protocol.route_rows import Latencies

__all__ = ("RateMeter",)

#: Number of samples that are kept. A route with more frames in the window is measured over a shorter time.
FRAMES_MAX: Final = 512
WINDOW_NS: Final = 5_000_000_000
#: The minimum window, so that two frames in quick succession do not result in a high rate.
WINDOW_NS_MIN: Final = 1_000_000_000
#: Upper bounds of the histogram buckets, in seconds. One more bucket has the rest.
BOUNDS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


class RateMeter:
    """Rate and latency of one incoming route."""

    def __init__(self, begun_ns: int) -> None:
        self._begun_ns = begun_ns
        self._frames: deque[tuple[int, int]] = deque(maxlen=FRAMES_MAX)
        self._latencies_ms: deque[float] = deque(maxlen=FRAMES_MAX)
        self._buckets = [0] * (len(BOUNDS_S) + 1)
        self._sum_s = 0.0

    def record(self, now_ns: int, events: int, latency_ns: int | None) -> None:
        """Add a frame.

        :param now_ns: monotonic time
        :param latency_ns: from publish to delivery of its newest event, by the wall clocks of both nodes;
            None if unknown
        """
        self._frames.append((now_ns, events))
        if latency_ns is not None:
            took_s = max(0, latency_ns) / 1e9
            self._latencies_ms.append(took_s * 1e3)
            self._buckets[bisect_left(BOUNDS_S, took_s)] += 1
            self._sum_s += took_s

    def rate_hz(self, now_ns: int) -> float:
        """Events per second over the last 5 s, or since the start if that is later."""
        full = len(self._frames) == FRAMES_MAX
        since_ns = max(self._begun_ns, now_ns - WINDOW_NS, self._frames[0][0] if full else 0)
        events = sum(count for at_ns, count in self._frames if at_ns >= since_ns)
        return round(events * 1e9 / max(WINDOW_NS_MIN, now_ns - since_ns), 2)

    def latency_ms(self) -> dict[str, float]:
        """p50 and p99 in milliseconds; empty before the first frame."""
        ordered = sorted(self._latencies_ms)
        if not ordered:
            return {}
        return {
            "p50": round(ordered[len(ordered) // 2], 3),
            "p99": round(ordered[min(len(ordered) - 1, int(len(ordered) * 0.99))], 3),
        }

    def histogram(self) -> Latencies:
        """All latencies since the start."""
        return Latencies(list(BOUNDS_S), list(self._buckets), round(self._sum_s, 9))
