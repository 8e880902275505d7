"""Kill and pause three worker processes at random,
and compare their outputs with those of an undisturbed run.

`python -m tools.kill_workers work --kills 200` runs a pipeline with failover, partitioned windows and a
partitioned join, and compares them with one graph in this process.
`python -m tools.kill_workers queue --events 1000000` runs a queue with ten consumers, and checks that each
job has one result. The exit code is 1 if anything is missing or repeated.
"""

import argparse
import json
import multiprocessing
import os
import random
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, Final

from meshfold.core import Event, Graph, Retry, Schema, field, mean, route, value
from meshfold.mesh import Node, QueueConsumer
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_mesh.node.local_mesh import LocalMesh

__all__ = ("main", "run")

ORDERS: Final = route("hub", "in", "orders", schema=Schema.of(dict[str, int], name="row"), retention="7d")
PRICES: Final = route("hub", "in", "prices", schema=ORDERS.schema, retention="7d")
CLOCK: Final = route("hub", "in", "clock", schema=Schema.int(), retention="7d")
JOBS: Final = route("hub", "in", "jobs", schema=Schema.int(), retention="7d")
TOTALS, BILLS, DONE = (
    route("line", "out", name, schema=Schema.int(), retention="7d") for name in ("totals", "bills", "done")
)
MEANS: Final = route("line", "out", "means", schema=Schema.float(), retention="7d")
#: The workers, with the number of their consumers.
WORKERS: Final = {"a": 4, "b": 3, "c": 3}
LEASE_S: Final = 1.0
#: Seconds without a new output after which the run has failed.
STALL_S: Final = 90.0
ARTICLES: Final = 50


def add_up(graph: Graph) -> None:
    """The pipeline without partitions."""
    graph.pipe(ORDERS).map(field("count")).scan(lambda total, count: total + count, 0).into(TOTALS)


def by_article(graph: Graph) -> None:
    """The partitioned pipeline."""
    counts = graph.pipe(ORDERS).map(field("count"))
    counts.tumbling_window("333ns", aggregate=mean(), watermark=CLOCK).into(MEANS)
    graph.pipe(ORDERS).lookup_join(PRICES, value[0]["count"] * value[1]["price"], key_by=True).into(BILLS)


def consume(consumer: QueueConsumer[int]) -> None:
    """One consumer of the queue."""
    for job in consumer:
        job.ack(job.value)


def work(mode: str, name: str, context: Path) -> None:
    """One worker process. It runs until it is killed, or its parent ends."""
    with Node.open(name, context=context, wait=STALL_S) as node:
        if mode == "pipeline":
            node.pipeline("totals", failover=True, lease=LEASE_S)(add_up)
            keys: dict[Any, Any] = {ORDERS: None, PRICES: field("article")}
            node.pipeline("articles", key_by=keys, partitions=5, lease=LEASE_S)(by_article)
        else:
            rules: dict[str, Any] = {"capacity": 8192, "retry": Retry(999, backoff=0)}
            queue = node.queue("jobs", JOBS, **rules, results=DONE, lease=LEASE_S)
            for _ in range(WORKERS[name]):
                threading.Thread(target=consume, args=(queue.consumer(prefetch=256),), daemon=True).start()
        parent = multiprocessing.parent_process()
        assert parent is not None
        parent.join()


class Workers:
    """The worker processes."""

    def __init__(self, mode: str, mesh: LocalMesh) -> None:
        assert mesh.context is not None
        self._mode = mode
        self._context = mesh.context.path
        self._running: dict[str, BaseProcess] = {}
        self.pauses = 0
        for name in WORKERS:
            patterns = ("state.internal.consumers.>", "read.logical.line.>")
            mesh.grant(name, *(Capability(Action.OWN, pattern) for pattern in patterns))
            self._start(name)

    def _start(self, name: str) -> None:
        processes = multiprocessing.get_context("forkserver")
        processes.set_forkserver_preload(
            ["meshfold_mesh.node.local_mesh", "meshfold_mesh.consumers.queues.queues"]
        )
        self._running[name] = processes.Process(target=work, args=(self._mode, name, self._context))
        self._running[name].start()

    def disturb(self, chance: random.Random) -> None:
        """Kill a worker and start it again. Sometimes another one is paused for longer than its leases."""
        victim, other = chance.sample(list(WORKERS), 2)
        time.sleep(chance.uniform(0, 0.04))
        self._running[victim].kill()
        self._running[victim].join()
        if chance.random() < 0.2 and (pid := self._running[other].pid) and self._running[other].is_alive():
            self.pauses += 1
            os.kill(pid, signal.SIGSTOP)
            time.sleep(2 * LEASE_S)
            os.kill(pid, signal.SIGCONT)
        self._start(victim)

    def close(self) -> None:
        """Kill all workers."""
        for process in self._running.values():
            process.kill()
            process.join()


class Comparison:
    """Feeds the mesh and one local graph with the same events, and counts the outputs of both."""

    def __init__(self, mode: str, hub: Node) -> None:
        self._mode = mode
        self._hub = hub
        self._alone = Graph()
        self._sent = 0
        self.expected: list[tuple[Any, ...]] = []
        self.got: list[tuple[Any, ...]] = []
        self.terms: set[str] = set()
        inputs, outputs = (
            ((ORDERS, PRICES, CLOCK), (TOTALS, MEANS, BILLS)) if mode == "pipeline" else ((JOBS,), (DONE,))
        )
        self._bridges = {r.address: hub.bridge.share(r) for r in inputs}
        add_up(self._alone)
        by_article(self._alone)
        self._alone.connect(JOBS, DONE)
        r: Any
        for r in outputs:
            self._alone.observe(r, lambda event: self.expected.append(_row(event)))
            hub.bridge.graph.observe(r, self._arrived)
            hub.bridge.read(r, since="first")

    def _arrived(self, event: Event[Any]) -> None:
        self.got.append(_row(event))
        self.terms.update(event.guards)

    def feed(self, until: int, chance: random.Random) -> None:
        """Publish the inputs up to a number."""
        times = list(range(self._sent + 1, until + 1))
        self._sent = until
        if self._mode == "queue":
            self._publish(JOBS, times, times, None)
            return
        prices = [
            {"article": at, "price": chance.randrange(100)} for at in chance.sample(range(ARTICLES), 10)
        ]
        self._publish(PRICES, prices, [times[0]] * len(prices), [str(row["article"]) for row in prices])
        orders = [{"count": chance.randrange(1, 100)} for _ in times]
        self._publish(ORDERS, orders, times, [str(chance.randrange(ARTICLES)) for _ in times])
        self._publish(CLOCK, [until], [until], None)

    def _publish(self, r: Any, values: list[Any], times: list[int], keys: list[str] | None) -> None:
        for graph in (self._alone, self._hub.bridge.graph):
            graph.publish_many(r, values, times=times, keys=keys)
        # So the order of the routes in the store is that in the local graph.
        self._bridges[r.address].reached("broker", timeout=STALL_S).result()

    def wait_for(self, count: int) -> bool:
        """Wait until so many outputs have arrived. Return False if none arrives for too long."""
        seen = -1
        since = 0.0
        while len(self.got) < count:
            if len(self.got) != seen:
                seen = len(self.got)
                since = time.monotonic()
            if time.monotonic() - since > STALL_S:
                return False
            time.sleep(0.02)
        return True


def _row(event: Event[Any]) -> tuple[Any, ...]:
    return event.route.tag, event.key, event.time, event.value


def run(
    mode: str, folder: Path, events: int, kills: int, seed: int, say: Callable[[str], object]
) -> dict[str, Any]:
    """Run one comparison, and return its measurements."""
    chance = random.Random(seed)
    began = time.monotonic()
    killed = 0
    with LocalMesh(folder) as mesh, mesh.node("hub") as hub:
        both = Comparison(mode, hub)
        workers = Workers(mode, mesh)
        try:
            both.feed(events // (kills + 1), chance)
            # Each kill waits for most outputs of the round before it,
            # so that it hits workers that have something to lose.
            while killed < kills and both.wait_for(len(both.expected) - events // (kills + 1) // 4):
                killed += 1
                both.feed(events * (killed + 1) // (kills + 1), chance)
                workers.disturb(chance)
                say(
                    f"seed {seed}, kill {killed} of {kills}:"
                    f" {len(both.got)} of {len(both.expected)} outputs\n"
                )
            if killed == kills and both.wait_for(len(both.expected)):
                # Repeated outputs would come with the last takeover.
                time.sleep(3 * LEASE_S)
        finally:
            workers.close()
    expected = Counter(both.expected)
    got = Counter(both.got)
    return {
        "seed": seed,
        "kills": killed,
        "pauses": workers.pauses,
        "terms": len(both.terms),
        "outputs": len(both.got),
        "missing": (expected - got).total(),
        "extra": (got - expected).total(),
        "seconds": round(time.monotonic() - began, 1),
    }


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("mode", choices=("pipeline", "queue"))
    parser.add_argument("--events", type=int, default=100_000)
    parser.add_argument("--kills", type=int, default=30)
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        os.environ["MESHFOLD_CONTEXTS"] = f"{folder}/contexts"
        result = run(args.mode, Path(folder) / "state", args.events, args.kills, args.seed, sys.stderr.write)
    sys.stdout.write(json.dumps(result) + "\n")
    return int(bool(result["missing"] or result["extra"]))


if __name__ == "__main__":
    sys.exit(main())
