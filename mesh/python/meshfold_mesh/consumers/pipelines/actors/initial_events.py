"""Delivers the initial events of a network of actors once, although each restart builds the network again.

If an input has the initial values 1, 2 and 3, and a checkpoint follows the second one, only 3 is pending
after a restart. A version with other values starts again at its first one.
"""

import os
from collections.abc import Mapping
from typing import Any, Final

from meshfold_core.graph import Graph
from meshfold_core.kernel.initial_events import digest_of
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec

__all__ = ("InitialEvents", "unread_events")

_PART: Final = "initial events"
_DONE: Final = Codec("pipeline.initial_events", dict[str, tuple[bytes, int]])


def unread_events(graph: Graph, route: Route[Any], values: list[Any]) -> list[Event[Any]]:
    """Return new events of a graph's producer that no reader has received, so that a step can push them."""
    with Graph(producer=graph.producer, incarnation=os.urandom(8)) as apart:
        return [apart.publish(route, value) for value in values]


class InitialEvents:
    """The progress through the encoded `values` of each input, which continues from the `saved` parts."""

    def __init__(
        self, graph: Graph, values: Mapping[Route[Any], list[bytes]], saved: Mapping[str, bytes]
    ) -> None:
        before = _DONE.decode(saved[_PART]) if _PART in saved else {}
        #: by the address of an input: the digest of its values, and how many are done
        self._done: dict[str, tuple[bytes, int]] = {}
        #: The events after those. No list is empty
        self.pending: dict[Route[Any], list[Event[Any]]] = {}
        for port, encoded in values.items():
            digest = digest_of(encoded)
            saved_digest, saved_count = before.get(port.address, (b"", 0))
            count = saved_count if saved_digest == digest else 0
            self._done[port.address] = digest, count
            if rest := encoded[count:]:
                self.pending[port] = unread_events(graph, port, list(map(port.decode_value, rest)))

    def advance(self, port: Route[Any], count: int) -> None:
        """Record that the first `count` pending events of an input are done."""
        digest, before = self._done[port.address]
        self._done[port.address] = digest, before + count
        del self.pending[port][:count]
        if not self.pending[port]:
            del self.pending[port]

    def save(self) -> dict[str, bytes]:
        """Return the part of a checkpoint that has the progress."""
        return {_PART: _DONE.encode(self._done)} if self._done else {}
