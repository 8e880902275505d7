"""What the tests of links share: a simulated path between two endpoints, and real meshes around a relay."""

from __future__ import annotations

import contextlib
import heapq
import json
import random
import sqlite3
import subprocess
import time
from collections.abc import Generator
from pathlib import Path

from meshfold.core.errors import FrameRejected
from meshfold.mesh.broker.server import find_server, guarded
from meshfold.mesh.sites import Rules
from meshfold.mesh.sites.endpoint import Endpoint, Now
from meshfold.mesh.sites.journal import Journal
from meshfold.mesh.sites.messages import Parcel
from meshfold.security import NodeKeys
from meshfold.security.tunnel import Card, Tunnel
from storing import POLL_S
from waiting import WAIT_S

SECRET = bytes(range(32))
MARKER = b"what the relay must not see"


class End:
    """A real endpoint, tunnel and journal. Lists stand for the store of its mesh."""

    def __init__(self, rules: Rules, rng: random.Random) -> None:
        self.rules, self.rng, self.keys = rules, rng, NodeKeys.generate()
        self.card = Card(self.keys.node_pub, rng.randbytes(16), bytes(32), bytes(32))
        self.peer: Card | None = None
        self.db = sqlite3.connect(":memory:")
        self.backup = sqlite3.connect(":memory:")
        self.published: dict[str, list[Parcel]] = {}
        self.stored: dict[str, list[Parcel]] = {}
        self.denied: set[str] = set()
        self.restart()

    def _admit(self, card: Card) -> None:
        if card != self.peer:
            raise FrameRejected("member", "another end")

    def restart(self, *, from_backup: bool = False) -> None:
        self.db.rollback()
        if from_backup:
            self.backup.backup(self.db)
        self.journal = Journal(self.db)
        self.tunnel = Tunnel(self.keys, self.card, SECRET, self._admit)
        self.endpoint = Endpoint(
            self.tunnel,
            self.journal,
            self.rules,
            may_leave=lambda route: route not in self.denied,
            refusal=lambda route: "denied" if route in self.denied else "",
            new_id=lambda: self.rng.randbytes(8),
        )

    def publish(self, route: str, size_bytes: int = 1000) -> None:
        parcels = self.published.setdefault(route, [])
        voucher = MARKER * 20 + bytes([len(parcels) // 50 % 256])
        parcels.append(Parcel(10, voucher, MARKER + self.rng.randbytes(size_bytes)))

    def poll(self, now: Now) -> list[bytes]:
        journal = self.journal
        for route, parcels in self.published.items():
            lane = journal.outgoing.get(route) or journal.add_lane(
                route, self.rng.randbytes(8), outgoing=True, latest=False
            )
            for parcel in parcels[lane.head.parcels :]:
                journal.append(lane, parcel, now.wall_ms)
        for route, lane in journal.incoming.items():
            while lane.done < lane.head.parcels:
                lane.done += 1
                self.stored.setdefault(route, []).append(journal.parcel(lane, lane.done))
        return self.endpoint.poll(now)


class Simulation:
    """Two ends, and a path that loses, repeats and reorders. A step is one interval."""

    def __init__(self, seed: int, rules: Rules) -> None:
        self.rng = random.Random(seed)
        self.ends = self.a, self.b = End(rules, self.rng), End(rules, self.rng)
        self.a.peer, self.b.peer = self.b.card, self.a.card
        self.now = Now(0, 0)
        self.loss = self.disorder = 0.0
        self.delay_steps = 1
        self.seen: list[bytes] = []
        self._steps = 0
        self._path: list[tuple[int, float, int, bytes]] = []

    def step(self, steps: int = 1) -> None:
        for _ in range(steps):
            self._steps += 1
            at_ms = self._steps * self.a.rules.interval_ms
            self.now = Now(at_ms, at_ms)
            while self._path and self._path[0][0] <= self._steps:
                _, _, to, message = heapq.heappop(self._path)
                self.ends[to].endpoint.receive(message, self.now)
            for index, end in enumerate(self.ends):
                for message in end.poll(self.now):
                    self._carry(1 - index, message)

    def _carry(self, to: int, message: bytes) -> None:
        rng = self.rng
        self.seen.append(message)
        for _ in range(0 if rng.random() < self.loss else 1 + (rng.random() < self.disorder)):
            late = rng.randrange(40) if rng.random() < self.disorder else 0
            order = rng.random() if self.disorder else len(self.seen)
            heapq.heappush(self._path, (self._steps + self.delay_steps + late, order, to, message))

    def settle(self) -> None:
        """Mend the path, and check that both ends come to the same digests."""
        self.loss = self.disorder = 0.0
        self.step(120)
        for sender, receiver in (self.ends, self.ends[::-1]):
            for route, lane in sender.journal.outgoing.items():
                other = receiver.journal.incoming[route]
                assert lane.head == lane.theirs == other.head == other.theirs

    def close(self) -> None:
        for end in self.ends:
            end.db.close()
            end.backup.close()


@contextlib.contextmanager
def relay_server(folder: Path) -> Generator[str]:
    """Run a NATS server without any configuration, and yield its URL."""
    command = guarded(find_server(), "-a", "127.0.0.1", "-p", "-1", "--ports_file_dir", str(folder))
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            url, deadline = "", time.monotonic() + WAIT_S
            while not url:
                assert time.monotonic() < deadline
                time.sleep(POLL_S)
                with contextlib.suppress(OSError, ValueError):
                    url = json.loads((folder / f"nats-server_{process.pid}.ports").read_text())["nats"][0]
            yield url
        finally:
            process.kill()
