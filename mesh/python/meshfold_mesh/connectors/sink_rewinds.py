"""`SinkRewinds`: decides when a sink that deletes superseded results changes to the recomputed ones.

Until the voters say that a rewind has stored all its results, the sink keeps the earlier ones, and **defers**
the events of the new state: its offset leaves them out, so the next run reads them again. The events of other
producers are written as usual.

This module uses no network and no clock.
"""

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.supersessions import KnownSupersessions, state_of
from meshfold_mesh.protocol.consumers import PendingCommand
from meshfold_native import correction_indices

__all__ = ("SinkRewinds", "StateOnRoute")

#: The address of a route, and a producer + state id.
StateOnRoute: TypeAlias = tuple[str, bytes]
#: The states that `SinkRewinds.released` remembers. Beyond that, they are deferred and released again.
RELEASED_MAX: Final = 4096


class SinkRewinds:
    """What one sink knows about the rewinds of its input. It outlives the runs of that sink."""

    def __init__(self) -> None:
        #: the records of the rewinds that have stored all their results
        self.finished = KnownSupersessions()
        #: The states that are tainted `STATE_RECOMPUTED` and replace nothing, like that of a handler which
        #: passes results on. Each change creates a new set.
        self.released: frozenset[StateOnRoute] = frozenset()
        #: when each state was first deferred, by the clock of the event loop
        self._deferred_s: dict[StateOnRoute, float] = {}

    def defers(
        self, batch: Batch, events: Sequence[Event[Any]], known: KnownSupersessions, now_s: float
    ) -> bool:
        """Return whether a batch may be of a rewind. Its results can arrive before its record.

        :param events: those of the batch, or none if it has not been decoded
        """
        state = batch.route.address, state_of(batch)
        tainted = [event for event in (*events[:1], *events[-1:]) if Taint.STATE_RECOMPUTED in event.taints]
        # The results of a repair have that taint too.
        if known.is_recomputed(batch) or len(tainted) > len(correction_indices(tainted, additions=True)):
            self._deferred_s.setdefault(state, now_s)
        return state in self._deferred_s

    def learn(self, answer: PendingCommand, asked_s: float) -> None:
        """See `TaskRunner.learn_rewinds`."""

        def is_recomputing(address: str, name: bytes) -> bool:
            return name.startswith(tuple(answer.recomputing.get(address, ())))

        for address, states in answer.supersessions.items():
            finished = {name: record for name, record in states.items() if not is_recomputing(address, name)}
            self.finished.learn({address: finished})
        for (address, name), since_s in list(self._deferred_s.items()):
            if since_s <= asked_s and not is_recomputing(address, name):
                del self._deferred_s[address, name]
                if name not in answer.supersessions.get(address, {}):
                    kept = self.released if len(self.released) < RELEASED_MAX else ()
                    self.released = frozenset((*kept, (address, name)))
