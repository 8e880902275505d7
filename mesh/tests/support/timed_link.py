"""Two endpoints on a simulated line with a rate and a delay. Each is polled only when it asks for that."""

import random
from collections import deque
from collections.abc import Callable

from mesh.tests.support.linking import End
from meshfold_mesh.sites import LinkRules
from meshfold_mesh.sites.endpoint import Now

#: What NATS adds to a message.
SUBJECT_BYTES = 40


class TimedLink:
    """`edge` has joined `centre`. Both directions have the rate, and queues without a limit."""

    def __init__(self, rules: LinkRules, *, bytes_per_s: int = 8000, delay_ms: int = 300) -> None:
        rng = random.Random(0)
        self.centre = End(rules, rng)
        self.edge = End(rules, rng)
        self.centre.peer = self.edge.card
        self.edge.peer = self.centre.card
        self.edge.joins = True
        self.bytes_per_s = bytes_per_s
        self.delay_ms = delay_ms
        #: whether messages pass; those that do not are lost
        self.is_up = True
        self.now_ms = 0
        #: what the edge's clocks are ahead
        self.edge_wall_ms = 0
        self.edge_mono_ms = 123_456_789
        self.carried: list[bytes] = []
        #: by receiver: (time of arrival, message), and when the line is free again
        self._paths = {end: deque[tuple[int, bytes]]() for end in (self.centre, self.edge)}
        self._free_ms = dict.fromkeys(self._paths, 0)
        self._due_ms = dict.fromkeys(self._paths, 0)
        self._set_clocks()
        self.centre.restart()
        self.edge.restart()

    @property
    def carried_bytes(self) -> int:
        return sum(len(message) + SUBJECT_BYTES for message in self.carried)

    def _set_clocks(self) -> None:
        self.centre.now = Now(self.now_ms, self.now_ms)
        self.edge.now = Now(self.now_ms + self.edge_wall_ms, self.now_ms + self.edge_mono_ms)

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> float:
        """Run for some time, or until a condition holds. Return the seconds that have passed."""
        began_ms = self.now_ms
        end_ms = began_ms + int(seconds * 1000)
        self._due_ms = dict.fromkeys(self._paths, began_ms)
        while self.now_ms < end_ms and not until():
            arrivals_ms = [path[0][0] for path in self._paths.values() if path]
            self.now_ms = max(self.now_ms, min(end_ms, *self._due_ms.values(), *arrivals_ms))
            self._set_clocks()
            self._step(self.centre, self.edge)
            self._step(self.edge, self.centre)
        return (self.now_ms - began_ms) / 1000

    def _step(self, end: End, other: End) -> None:
        path = self._paths[end]
        while path and path[0][0] <= self.now_ms:
            message = path.popleft()[1]
            if self.is_up:
                end.endpoint.receive(message, end.now)
                self._due_ms[end] = self.now_ms
        if self._due_ms[end] > self.now_ms:
            return
        for message in end.poll(end.now):
            self.carried.append(message)
            duration_ms = (len(message) + SUBJECT_BYTES) * 1000 // self.bytes_per_s
            self._free_ms[other] = max(self._free_ms[other], self.now_ms) + duration_ms
            self._paths[other].append((self._free_ms[other] + self.delay_ms, message))
        self._due_ms[end] = self.now_ms + max(10, end.endpoint.pause_ms(end.now))

    def arrived(self, route: str) -> int:
        """Return how many bundles of a route the centre has."""
        return len(self.centre.stored.get(route, ()))

    def close(self) -> None:
        for end in self._paths:
            end.db.close()
            end.backup.close()
