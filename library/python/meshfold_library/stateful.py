"""The base class of templates that keep per-key state, such as filters and trackers.

Each key is a separate stream. Its state is part of the actor's state, so it survives a restart and a
failover. The state is reset when the stream has a gap or changes its format, and when the parameters change.
Results then have the taint DELIVERY_DROPPED for as long as the missing data would have affected them. In the
same way, results inherit the taints and labels of each input event for as long as it affects them.

Gaps are found from the records themselves, because each connection numbers its events anew.
"""

import functools
import hashlib
from typing import Any, Final

import msgspec

from meshfold_actors.actor import Actor
from meshfold_actors.ports import Out
from meshfold_actors.state import Pool
from meshfold_actors.tick import Tick
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey

__all__ = ("Stateful", "StreamState")

#: The maximum number of keys. The least recently used one is evicted first.
KEYS_MAX: Final = 4096
_GAP: Final = "DELIVERY_DROPPED"


class StreamState(msgspec.Struct):
    """The state of one stream.

    Assign new values to its fields instead of mutating them, because checkpoints share those objects.

    :param form: the format of the stream, which must stay the same for `memory` to be valid
    :param end: the position at which the next event should begin
    :param taints: for each taint, the position up to which results get it. `labels` is the same
    :param memory: the template's own state, or None at the start of the stream
    """

    form: tuple[Any, ...]
    end: int
    taints: dict[str, int]
    labels: dict[str, int]
    memory: Any = None

    def __deepcopy__(self, memo: object) -> StreamState:
        return msgspec.structs.replace(self)

    def emit(self, tick: Tick[Any], port: Out[Any], value: Any, key: FullKey = None) -> None:
        """Emit a result with the taints and labels of the earlier events that still affect it."""
        if self.taints or self.labels:
            tick.emit(port, value, key=key, taints=[*self.taints], labels=[*self.labels])
        else:
            tick.emit(port, value, key=key)


class Stateful(Actor):
    """An actor that keeps a `StreamState` for each key."""

    @functools.cached_property
    def _settings_digest(self) -> str:
        return hashlib.sha256(repr((type(self).__name__, self.config)).encode()).hexdigest()[:16]

    def streams(self, tick: Tick[Any]) -> Pool:
        """Return the `StreamState` of each key, least recently used first."""
        return tick.pool("streams", items_max=KEYS_MAX)

    def before_reset(self, tick: Tick[Any], past: StreamState, key: FullKey) -> None:
        """Flush any buffered results of a stream whose state is about to be reset."""

    def state_for(
        self,
        tick: Tick[Any],
        event: Event[Any],
        form: tuple[Any, ...],
        span: tuple[int, int],
        reach: int,
        gap_max: int = 0,
    ) -> StreamState:
        """Return the state of an event's stream, advanced to the end of that event.

        :param span: the positions at which the event begins and ends, in samples or ns
        :param reach: for how long after its end an event has an effect on results
        :param pause_max: the largest distance from the end of the previous event that does not count as a gap
        """
        first, end = span
        form = (self._settings_digest, *form)
        streams = self.streams(tick)
        key = event.full_key
        past: StreamState | None = streams.pop(key, None)
        if past is None:
            past = StreamState(form, first, {}, {})
            if len(streams) >= KEYS_MAX:
                # This key may have been evicted, too.
                oldest = next(iter(streams))
                self.before_reset(tick, streams.pop(oldest), oldest)
                past.taints = {_GAP: first + reach + 1}
        elif past.form != form or not 0 <= first - past.end <= gap_max:
            self.before_reset(tick, past, key)
            past = StreamState(form, first, {_GAP: first + reach + 1}, {})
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
