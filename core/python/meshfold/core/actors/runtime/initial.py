"""How far the initial events of a network have come. A placement saves this together with the states of the actors."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from meshfold.core.errors import StoreDamaged

if TYPE_CHECKING:
    from meshfold.core.kernel.edge import Edge
    from meshfold.core.kernel.kernel import Kernel
    from meshfold.core.model.event import Event
    from meshfold.core.model.route import Route

__all__ = ("InitialProgress", "digest_of")


def digest_of(values: Sequence[bytes]) -> bytes:
    """Return what identifies the initial events of an input."""
    return hashlib.sha256(msgspec.msgpack.encode(values)).digest()


class InitialProgress:
    """Counts each initial event in its own turn, so that between two turns the counts agree with the actors."""

    def __init__(self, graph: Kernel) -> None:
        self._graph = graph
        #: the digest of the initial events of each input, and how many have arrived
        self._arrived: dict[str, tuple[bytes, int]] = {}
        self._observers: dict[str, Edge] = {}
        #: the inputs that an earlier process has counted
        self._loaded: set[str] = set()

    def follow(self, port: str, route: Route[Any], values: Sequence[bytes]) -> int:
        """Count the initial events of an input from now on. Return how many of them an earlier process has had."""
        digest = digest_of(values)
        if port not in self._loaded or self._arrived[port][0] != digest:
            self._arrived[port] = digest, 0
        self._loaded.discard(port)
        if port in self._observers:
            self._observers.pop(port).close()

        def count(event: Event[Any]) -> None:
            arrived = self._arrived[port][1]
            # Events of connections have a parent.
            if not event.parents:
                self._arrived[port] = digest, arrived + 1
                if arrived + 1 == len(values):
                    self._observers.pop(port).close()

        if self._arrived[port][1] < len(values):
            self._observers[port] = self._graph.observe(route, count, replay_latest=False)
        return self._arrived[port][1]

    def save(self) -> bytes:
        """Return the counts. Call it between two turns."""
        return msgspec.msgpack.encode(self._arrived)

    def load(self, data: bytes) -> None:
        """Continue with what `save` has returned.

        :raises StoreDamaged: if it is something else
        """
        try:
            self._arrived = msgspec.msgpack.decode(data, type=dict[str, tuple[bytes, int]])
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise StoreDamaged(
                f"the saved initial events cannot be read: {error}", path="", offset=0
            ) from None
        self._loaded = set(self._arrived)
