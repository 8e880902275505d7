"""A network with a store that kills its process: `python killed_network.py FOLDER EVENTS KILLS`.

It appends each tick and each result to the file `log`. Each run is a fork, which saves the imports. The last
has the seed 0, and is not killed.
"""

import os
import random
import signal
import sys
from pathlib import Path

from actors.tests.sample_actors import Total
from core.tests.waiting import PATIENCE
from meshfold.actors import Network, Tick
from meshfold.core import Graph
from meshfold.core.stores import Keyspace


def run(folder: Path, events: int, seed: int) -> None:
    log = os.open(folder / "log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    chance = random.Random(seed)
    steps = iter(range(chance.randrange(1, 120)))

    def note(*words: object) -> None:
        os.write(log, f"{' '.join(map(str, words))}\n".encode())
        if seed and next(steps, None) is None:
            os.kill(os.getpid(), signal.SIGKILL)

    class Noted(Total):
        def run(self, tick: Tick[Total.State]) -> None:
            super().run(tick)
            note(self.added_as, tick[self.value], tick.id)

    graph = Graph(name="kiln")
    with Keyspace(folder / "desk.db") as store, Network(graph, "desk", store=store) as net:
        net.add("a", Noted, run="thread")
        net.add("b", Noted)
        net.add("c", Noted, run="thread")
        net.connect("a.out", "b.value")
        net.connect("b.out", "c.value", durable=True)
        graph.observe(net.route("c.out"), lambda e: note("out", e.value, "DELIVERY_DUPLICATED" in e.taints))
        for value in range(1, events + 1):
            net.publish("a.value", value)
        net.start()
        assert net.drain(4 * PATIENCE)


def main(folder: Path, events: int, kills: int) -> None:
    for seed in range(1, kills + 1):
        if not (child := os.fork()):
            run(folder, events, seed)
            return
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL, f"seed {seed}"
    run(folder, events, 0)


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
