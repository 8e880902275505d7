"""`TailRead`: reads the new events of a durable route for the streams of `Node.stream`, or all of them for a pipeline that runs apart.

It feeds a graph of its own. So it is independent of other readers of the route, which may be far behind.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from meshfold.mesh.protocol.route_rows import FlowRow
from meshfold.mesh.store.history import HistoryRead

__all__ = ("TailRead",)

#: Seconds between two looks whether it still has a stream.
LOOK_S: Final = 10.0


class TailRead(HistoryRead):
    """Closes itself when the last stream of its route has gone. Use it in the node's event loop."""

    def start(self) -> None:
        """Begin to read."""
        super().start()
        self._scope.every("looking for streams", LOOK_S, self._close_if_unread, at_once=False)

    @property
    def is_closing(self) -> bool:
        """Whether a further stream needs a new reader."""
        return self._scope.closing

    def _close_if_unread(self) -> None:
        if all(edge.route.address != self.route.address for edge in self._graph.flow.edges()):
            self._scope.close_soon()

    def flow(self, reader: str) -> list[FlowRow]:
        """The accounting, as that of a task named `streams`."""
        return [replace(row, task="streams") for row in super().flow(reader)]
