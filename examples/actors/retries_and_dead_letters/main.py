"""Run a persistent work queue with two workers and retries, and redrive a dead letter after a restart.

Needs: nothing.
"""

import tempfile
from pathlib import Path

import meshfold as mf
from meshfold.actors import Actor, In, Network, Out, Tick
from meshfold.core.stores import Keyspace

offline = {"printer-3"}


class PrintLabel(Actor):
    printer = In(str)
    receipt = Out(str)

    def run(self, tick: Tick[None]) -> None:
        printer = tick[self.printer]
        if printer in offline or (printer == "printer-2" and tick.attempt == 1):
            raise ConnectionError(f"{printer} does not respond")
        tick.done(receipt=f"printed on {printer} in attempt {tick.attempt}")


def start(store: Keyspace) -> Network:
    graph = mf.Graph()
    net = Network(graph, "labels", store=store)
    net.add("print", PrintLabel, run="thread", workers=2, on_failure=mf.Retry(2, backoff=0.01))
    graph.observe(net.route("print.receipt"), lambda event: print(event.value))
    graph.observe(net.route("print.dead_letters"), lambda event: print("dead letter:", event.value.error))
    net.start()
    return net


with tempfile.TemporaryDirectory() as folder:
    with Keyspace(Path(folder) / "labels.db") as store, start(store) as net:
        for number in (1, 2, 3, 4):
            net.publish("print.printer", f"printer-{number}")
        net.drain()

    print("restart")
    offline.clear()
    with Keyspace(Path(folder) / "labels.db") as store, start(store) as net:
        net.redrive("print")
        net.drain()
