"""The base of templates that remember the past of a stream, such as a filter or a tracker.

Each key is a stream of its own. Its memory is part of the actor's state, so it survives a restart and a
failover. It is emptied if the stream has a gap, or changes its form, or the parameters have changed. Results
then have the taint DELIVERY_DROPPED, as long as the missing past would have counted. For the same time,
results keep the taints and labels of the events in the memory.
"""

from __future__ import annotations

import functools
import hashlib
from typing import Any, Final

import msgspec

from meshfold_core.actors.actor import Actor
from meshfold_core.actors.ports import Out
from meshfold_core.actors.state import Pool
from meshfold_core.actors.tick import Tick
from meshfold_core.model.event import Event

__all__ = ("Past", "Stateful")

#: Beyond so many keys, the one that was silent longest is forgotten.
KEYS_MAX: Final = 4096
_GAP: Final = "DELIVERY_DROPPED"


class Past(msgspec.Struct):
    """What is kept of one stream. Replace its fields, and never change their contents:
    the saved state shares them.

    :param form: what must stay the same for the memory to be valid
    :param end: the position at which the next event should begin
    :param taints: for each taint, the position up to which results get it. `labels` is the same
    :param memory: belongs to the template. None: the stream begins
    """

    form: tuple[Any, ...]
    end: int
    taints: dict[str, int]
    labels: dict[str, int]
    memory: Any = None

    def __deepcopy__(self, memo: object) -> Past:
        return msgspec.structs.replace(self)

    def emit(self, tick: Tick[Any], port: Out[Any], value: Any, key: str | None = None) -> None:
        """Emit a result with the taints and labels of the past."""
        if self.taints or self.labels:
            tick.emit(port, value, key=key, taints=[*self.taints], labels=[*self.labels])
        else:
            tick.emit(port, value, key=key)


class Stateful(Actor):
    """An actor that keeps a `Past` for each key."""

    @functools.cached_property
    def _settings_digest(self) -> str:
        return hashlib.sha256(repr((type(self).__name__, self.config)).encode()).hexdigest()[:16]

    def streams(self, tick: Tick[Any]) -> Pool:
        """Return the `Past` of each key, the one that was silent longest first."""
        return tick.pool("streams", items_max=KEYS_MAX)

    def before_reset(self, tick: Tick[Any], past: Past, key: str | None) -> None:
        """Emit what a memory has that would be lost, because it is about to be emptied."""

    def recall(
        self,
        tick: Tick[Any],
        event: Event[Any],
        form: tuple[Any, ...],
        span: tuple[int, int],
        reach: int,
        pause_max: int = 0,
    ) -> Past:
        """Return the past of an event's stream, moved on to the end of that event.
        What the tick sets there is kept.

        :param span: the positions at which the event begins and ends, in samples or ns
        :param reach: for how long after its end an event has an effect on results
        :param pause_max: how much later than the end of the event before it may begin, without a gap
        """
        first, end = span
        form = (self._settings_digest, *form)
        streams = self.streams(tick)
        key = event.key
        past: Past | None = streams.pop(key, None)
        if past is None:
            past = Past(form, first, {}, {})
            if len(streams) >= KEYS_MAX:
                # This key may have been forgotten, too.
                oldest = next(iter(streams))
                self.before_reset(tick, streams.pop(oldest), oldest)
                past.taints = {_GAP: first + reach + 1}
        elif past.form != form or not 0 <= first - past.end <= pause_max:
            self.before_reset(tick, past, key)
            past = Past(form, first, {_GAP: first + reach + 1}, {})
        taints = event.taints
        if taints or past.taints:
            past.taints = _lasting(past.taints, first) | dict.fromkeys(taints, end + reach)
        labels = event.labels
        if labels or past.labels:
            past.labels = _lasting(past.labels, first) | dict.fromkeys(labels, end + reach)
        past.end = end
        streams[key] = past
        return past


def _lasting(marks: dict[str, int], position: int) -> dict[str, int]:
    return {name: until for name, until in marks.items() if until > position}
