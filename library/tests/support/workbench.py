"""Runs one template, for the tests of the standard library."""

import itertools
from collections.abc import Iterable, Sequence
from typing import Any, Self

import numpy

from meshfold.actors import Effects, Network, template
from meshfold.core import Event, Graph, Stream
from meshfold.library import Signal

PATIENCE = 60


class Workbench:
    """A network with the actor `it`.

    `options` are those of `Network.add`, and `network` those of `Network`.
    """

    def __init__(
        self,
        name: str,
        effects: Effects | None = None,
        /,
        *,
        graph: Graph | None = None,
        options: dict[str, Any] | None = None,
        network: dict[str, Any] | None = None,
        exposed: Sequence[str] = (),
        **parameters: Any,
    ) -> None:
        self.graph = graph or Graph()
        self.net = Network(self.graph, "bench", effects=effects, **network or {})
        self._template = template(name, **parameters)
        self._options = options or {}
        self._exposed = exposed
        self.streams: dict[str, Stream[Event[Any]]] = {}

    def __enter__(self) -> Self:
        try:
            self.net.add("it", self._template, **self._options)
            for port in self._exposed:
                self.net.expose(port, f"it.{port}")
            (info,) = self.net.actors()
            self.streams = {port: self.graph.stream(self.net.route(f"it.{port}")) for port in info.outputs}
            self.net.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.net.close()
        self.graph.close()

    def send(self, value: Any, port: str = "in", **envelope: Any) -> Event[Any]:
        return self.graph.publish(self.net.route(f"it.{port}"), value, **envelope)

    def events(self, port: str = "out") -> list[Event[Any]]:
        """Return what was emitted since the last call, when all ticks are done."""
        assert self.net.drain(PATIENCE)
        return list(self.streams[port].blocking(timeout=0))

    def values(self, port: str = "out") -> list[Any]:
        return [event.value for event in self.events(port)]

    def next(self, port: str = "out") -> Event[Any]:
        return next(self.streams[port].blocking(timeout=PATIENCE))

    def result(self, value: Any, port: str = "in") -> Any:
        self.send(value, port)
        results = self.values()
        assert (self.failures(), len(results)) == ([], 1)
        return results[0]

    def results(self, values: Iterable[Any]) -> list[Any]:
        results: list[Any] = []
        for value in values:
            self.send(value)
            results += [event.value for event in self.streams["out"].blocking(timeout=0)]
        results += self.values()
        assert self.failures() == []
        return results

    def failures(self) -> list[str]:
        assert self.net.drain(PATIENCE)
        return [event.error for event in self.net.events(0) if event.kind == "failed"]

    def failure(self, value: Any, port: str = "in") -> str:
        self.send(value, port)
        (failure,) = self.failures()
        return failure


def blocks(samples: numpy.ndarray[Any, Any], rate: float, cuts: Sequence[int]) -> list[Signal]:
    """Cut a signal at some indices."""
    edges = [0, *sorted(cuts), len(samples)]
    return [Signal(samples[start:end], rate, start) for start, end in itertools.pairwise(edges)]
