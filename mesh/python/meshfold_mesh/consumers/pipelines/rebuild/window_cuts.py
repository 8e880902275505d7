"""`WindowCuts`: where the first windows of a new version begin, if the earlier ones had other ends.

A window that spans the end of the last result of its key begins there, so no event is counted twice. The live
graph and each repair get the same cuts.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import VersionedCodec
from meshfold_mesh.consumers.ranges import Range
from meshfold_native import cut_windows, format_level_of

__all__ = ("WindowCuts",)

#: By the address of an output: the full keys, each with the time of its last result.
type _Cuts = dict[str, list[tuple[str | None, int]]]

_PART: Final = "window cuts"
_RECORD: Final = VersionedCodec(
    "pipeline.window_cuts", dict[str, list[tuple[str | None, int]]], since=CORRECTIONS_LEVEL
)


class WindowCuts:
    """The cuts of a task's outputs."""

    def __init__(self, outputs: Sequence[Route[Any]], saved: Mapping[str, bytes]) -> None:
        self._outputs = {route.address: route for route in outputs}
        self._set(_RECORD.decode(saved[_PART]) if _PART in saved else {})

    def _set(self, cuts: _Cuts) -> None:
        self._cuts = {address: own for address, own in cuts.items() if own and address in self._outputs}
        #: its contribution to a checkpoint
        self.parts = {_PART: _RECORD.encode(self._cuts, CORRECTIONS_LEVEL)} if self._cuts else {}

    def apply(self, graph: Graph) -> None:
        """Give the cuts to a graph whose operators are installed."""
        for address, own in self._cuts.items():
            cut_windows(graph, self._outputs[address], dict(own))

    def replace(self, graph: Graph, output: Route[Any], last_ns: dict[str | None, int]) -> None:
        """Let the windows of an output follow the last result of each full key, if the level permits it."""
        if format_level_of(graph) >= CORRECTIONS_LEVEL:
            self._set(self._cuts | {output.address: list(cut_windows(graph, output, last_ns).items())})

    def remove(self, results: Range) -> None:
        """Record that a rewind replaces some results."""
        self._set(
            {address: [cut for cut in own if not results.has(*cut)] for address, own in self._cuts.items()}
        )
