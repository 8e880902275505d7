"""`CutObservers`: the observers that a cut waits for.

Operators also emit between the deliveries of a reader and after it was closed, for instance at a timer. Their state then no longer
has the result, so a cut with that state must wait for the observers of the result.
"""

from __future__ import annotations

from typing import Any, Final

from meshfold.core import Graph, Route
from meshfold.core.model.problems import Problems
from meshfold.mesh.base.clocks import HybridClock
from meshfold.mesh.store.downstream import Downstream
from meshfold.mesh.store.stalls import Stalls

__all__ = ("CutObservers",)

PROBLEM: Final = "observers of the cut"


class CutObservers:
    """The observers behind all routes that a node has read with `effectively_once`."""

    def __init__(self, graph: Graph, clock: HybridClock, problems: Problems) -> None:
        self._graph = graph
        self._clock = clock
        self._problems = problems
        self._behind: dict[str, Downstream] = {}
        self._stalls = Stalls()

    def add(self, route: Route[Any]) -> None:
        """Follow the observers behind a route from now on."""
        if route.address not in self._behind:
            downstream = Downstream(self._graph, route, streams=False)
            downstream.include_all_events()
            self._behind[route.address] = downstream

    @property
    def routes(self) -> list[Route[Any]]:
        """The routes that were added."""
        return [downstream.route for downstream in self._behind.values()]

    def mark(self) -> None:
        """Wait for all events that have reached the observers or their queues until now."""
        for downstream in self._behind.values():
            downstream.include_all_events()

    def failure(self) -> str | None:
        """Return why a marked event will never be finished, or None."""
        failures = (downstream.failure() for downstream in self._behind.values())
        return next(filter(None, failures), None)

    def have_finished(self) -> bool:
        """Return whether the observers have returned for all marked events, and nothing has failed."""
        return all(downstream.has_finished(downstream.marks()) for downstream in self._behind.values())

    def report(self) -> None:
        """Bring the node's problem up to date: an observer that has failed, or one that does not return."""
        problems = self._problems
        unfinished = [queue for downstream in self._behind.values() for queue in downstream.unfinished()]
        if failure := self.failure():
            problems.report(
                PROBLEM,
                f"effectively_once has stopped on this node, because {failure}:"
                " mend the cause and restart the node, which continues from the last transaction",
            )
        elif stalled := self._stalls.look(unfinished, self._clock.mono_ms()):
            problems.report(PROBLEM, f"effectively_once waits, because {stalled}")
        else:
            problems.clear(PROBLEM)
