"""`NewestResults`: keeps the newest window of each key last in the graph of the node that publishes it."""

from collections.abc import Sequence
from typing import Any, Final

from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_core.model.results import ResultKey, is_earlier_window, result_key

__all__ = ("NewestResults",)

#: Beyond this many keys, the one whose result has changed least recently is forgotten.
KEYS_MAX: Final = 100_000


class NewestResults:
    """The newest provisional result of each key of one route.

    A device that returns corrects old windows. Readers must get those final results, but a graph and a live
    route have no store to order them, and retain the last event. So the newest provisional result is
    repeated after them.
    """

    def __init__(self) -> None:
        self._newest: dict[FullKey, Event[Any]] = {}
        self._keys: dict[ResultKey, FullKey] = {}

    def with_repeats(self, events: Sequence[Event[Any]]) -> list[Event[Any]]:
        """Return the events, followed by the provisional results that they would otherwise displace."""
        displaced: dict[FullKey, None] = {}
        for event in events:
            if event.result_id is None and not self._newest:
                continue
            key = event.full_key
            if is_earlier_window(event, self._newest.get(key)):
                displaced[key] = None
            else:
                displaced.pop(key, None)
                self._forget(key)
            if (result := result_key(event)) in self._keys:
                # `key_by` has moved the result to another key.
                self._forget(self._keys[result])
            if event.provisional and key not in self._newest:
                self._newest[key] = event
                self._keys[result] = key
                if len(self._newest) > KEYS_MAX:
                    self._forget(next(iter(self._newest)))
        return [*events, *(self._newest[key] for key in displaced if key in self._newest)]

    def _forget(self, key: FullKey) -> None:
        if (event := self._newest.pop(key, None)) is not None:
            del self._keys[result_key(event)]
