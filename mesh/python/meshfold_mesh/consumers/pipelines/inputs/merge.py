"""Merges the batches of several writers by event time, so that their jitter makes no event late.

The events of each writer keep their order, and their place among its progress reports. This module uses no
network and no clock.
"""

import heapq
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from meshfold_core.model.event import Event
from meshfold_mesh.consumers.pipelines.inputs.current_batch import CurrentBatch
from meshfold_mesh.consumers.ranges import FIRST_NS

__all__ = ("HELD_BATCHES_MAX", "HELD_S_MAX", "HELD_S_MIN", "merged")

#: A batch waits at least the first time for earlier events. With the second, batches share their steps.
HELD_S_MIN: Final = 1.4
HELD_S_MAX: Final = 1.7
HELD_BATCHES_MAX: Final = 4096

#: An event with its batch, or only the batch of a progress report.
type _Unit = tuple[int, CurrentBatch, Event[Any] | None]


def _units(batches: Sequence[CurrentBatch], until_ns: int) -> Iterator[_Unit]:
    time_ns = FIRST_NS
    for current in batches:
        if not current.plain_events:
            yield time_ns, current, None
        for event in current.plain_events:
            if (time_ns := event.time) > until_ns:
                return
            yield time_ns, current, event


def merged(
    batches: Sequence[CurrentBatch], due: int, most: int
) -> list[tuple[CurrentBatch, Event[Any] | None]]:
    """Return the next events and reports of some batches, of which the first `due` cannot wait."""
    until_ns = max((event.time for own in batches[:due] for event in own.plain_events), default=FIRST_NS)
    writers = defaultdict[tuple[bytes, bytes], list[CurrentBatch]](list)
    for current in batches:
        writers[current.batch.route.tag, current.batch.producer].append(current)
    units = heapq.merge(*(_units(own, until_ns) for own in writers.values()), key=itemgetter(0))
    return [unit[1:] for unit in islice(units, most)]
