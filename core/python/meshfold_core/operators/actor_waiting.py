"""Waits for the actors of a graph that run in threads, event loops or processes."""

from typing import Final

from meshfold_core.errors import WiringError
from meshfold_core.operators.operator import installed_actors
from meshfold_native import GraphBase, wait_for_ticks

__all__ = ("GraphWorkers",)

#: Waiting fails once no actor has begun a tick for this many seconds.
STALLED_S: Final = 300.0


class GraphWorkers:
    """The actors of a graph that may work between its turns."""

    def __init__(self, graph: GraphBase) -> None:
        self._graph = graph
        self._actors = {actor.number: actor for actor in installed_actors(graph) if actor.has_worker}
        self._ticks = 0

    def wait(self) -> bool:
        """Wait until none can continue without a new event or a later time.

        Return whether a tick has begun since the previous call.

        :raises WiringError: if a tick does not end
        """
        before = self._ticks
        while self._actors:
            working, ticks = wait_for_ticks(self._graph, list(self._actors), STALLED_S)
            if working and ticks == self._ticks:
                actor = self._actors[working[0]]
                raise WiringError(
                    f"the actor {actor.network}/{actor.name} has not completed a tick for {STALLED_S:g} s",
                    fix="check what it is blocked on; here, a tick cannot wait for a later event or a timer",
                    item=actor.name,
                )
            self._ticks = ticks
            if not working:
                break
        return self._ticks != before
