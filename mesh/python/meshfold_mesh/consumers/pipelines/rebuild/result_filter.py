"""Drops the results of a rewind that are before its event time, and those that are already stored.

Readers count a gap in the sequence numbers as a loss, so the remaining results are renumbered. A rewind runs
under a temporary incarnation, so that a dropped parent never has the id of a published event.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_native import renumber_batch, runs_since

__all__ = ("ResultFilter",)

#: Runs of published results per output that later results can still name as their parents.
RUNS_MAX: Final = 1024


class ResultFilter:
    """The filter of one run.

    :param incarnation: that of the published results
    :param numbers: the last published sequence number of each route, by address
    :param graph_incarnation: that of the results in the graph
    """

    def __init__(
        self,
        routes: Sequence[Route[Any]],
        incarnation: bytes,
        numbers: Mapping[str, int],
        graph_incarnation: bytes,
    ) -> None:
        self.graph_incarnation = graph_incarnation
        self.numbers = {route.address: numbers.get(route.address, 0) for route in routes}
        self._incarnations = self.graph_incarnation, incarnation
        self._tags = {route.address: route.tag for route in routes}
        #: by route tag: the first and the last number in the graph, and the first published number
        self._runs: dict[bytes, list[tuple[int, int, int]]] = {route.tag: [] for route in routes}

    def apply(self, selected: Sequence[tuple[OutputBatch, int, set[int]]]) -> list[OutputBatch]:
        """Return what is published of the outputs of one checkpoint.

        :param selected: each with the time of its first published result, and the numbers to omit
        """
        # All are numbered first, because a result may be the parent of one on another route.
        numbered = [self._numbered(*own) for own in selected]
        published = [self._encoded(output) for output in numbered if output.count]
        for runs in self._runs.values():
            del runs[:-RUNS_MAX]
        return published

    def _numbered(self, output: OutputBatch, since_ns: int, repeats: set[int]) -> OutputBatch:
        address = output.address
        runs = self._runs[self._tags[address]]
        before = self.numbers[address]
        for first, last in runs_since(output.meta, since_ns, None, repeats):
            if runs and runs[-1][1] + 1 == first:
                runs[-1] = runs[-1][0], last, runs[-1][2]
            else:
                runs.append((first, last, self.numbers[address] + 1))
            self.numbers[address] += last - first + 1
        return replace(output, first_seq=before + 1, count=self.numbers[address] - before)

    def _encoded(self, output: OutputBatch) -> OutputBatch:
        tag = self._tags[output.address]
        meta, payload = renumber_batch(output.meta, output.payload, tag, self._incarnations, self._runs)
        return replace(output, meta=meta, payload=payload)
