"""Runs one template in a network, and records what it emits."""

from typing import Any

from meshfold.actors import Effects, Network, template
from meshfold.core import Event, Graph, ManualClock, unescape_token
from meshfold_core.concurrency.closing import Closing

#: How long a test waits for something that must happen, in seconds.
PATIENCE = 60


class Rig(Closing):
    """A network with the actor `it`, on a manual clock. All its inputs are exposed."""

    def __init__(
        self,
        name: str,
        parameters: dict[str, Any],
        *,
        effects: Effects | None = None,
        wall: int = 0,
        store: Any = None,
        **options: Any,
    ) -> None:
        self.clock = ManualClock(wall)
        self.graph = Graph(clock=self.clock)
        self.net = Network(self.graph, "rig", effects=effects, store=store)
        self.net.add("it", template(name, **parameters), **options)
        (self.info,) = self.net.actors()
        self.events: list[Event[Any]] = []
        for port in self.info.inputs:
            self.net.expose(port, f"it.{port}")
        if "late" in self.info.outputs:
            self.net.expose("late", "it.late")
        for port in self.info.outputs:
            self.graph.observe(self.net.route(f"it.{port}"), self.events.append)
        self.net.start()

    def send(self, port: str, *values: Any) -> None:
        for one in values:
            self.net.publish(port, one)
        if self.info.run != "native":
            assert self.net.drain(PATIENCE)

    def wait(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.graph.advance()

    def restart(self) -> None:
        self.net.close(drain=False)
        self.net.start()

    def taken(self) -> list[tuple[str, Any]]:
        """Return the outputs and values since the last call."""
        found = [(unescape_token(event.route.addr.stream), event.value) for event in self.events]
        self.events.clear()
        return found

    def failures(self) -> list[str]:
        """Return the reasons of the failures since the last call."""
        return [event.error for event in self.net.events(timeout=0) if event.kind == "failed"]

    def close(self) -> None:
        self.net.close(drain=False)
        self.graph.close()
