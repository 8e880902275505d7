"""Successive heartbeats to the same recipients carry only what has changed.

| form | sent when | content |
|---|---|---|
| whole | first; grants, routes or uses changed; a recipient asked | everything, signed |
| changes | counters changed, and every `SIGN_MS` | the counters that changed, signed |
| pulse | nothing changed | the next link of a hash chain whose anchor was signed last |

A recipient that cannot follow, because it has just started or lost a message, asks for a whole heartbeat.
"""

from __future__ import annotations

from typing import Final

from msgspec import structs

from meshfold.core.errors import FrameRejected
from meshfold.mesh.protocol.records import Checkpoint, Heartbeat
from meshfold.security import CLOCK_MS_MAX
from meshfold.security.hash_chain import HashChain, steps_between

__all__ = ("PULSE", "RESYNC", "StreamReader", "StreamWriter")

#: First bytes of a pulse, and of the request for a whole heartbeat. A signed heartbeat begins with a smaller number.
PULSE: Final = b"MP\x01"
RESYNC: Final = b"MR\x01"
#: Age at which the signature is renewed. Pulses are accepted only while the signed heartbeat would be.
SIGN_MS: Final = CLOCK_MS_MAX // 3


def _fixed(one: Heartbeat) -> tuple[object, ...]:
    """What only a whole heartbeat can change."""
    return (
        one.name,
        one.pid,
        one.grants,
        one.heard,
        one.reads,
        one.start,
        one.wrap,
        one.closing,
        len(one.routes),
    )


class StreamWriter:
    """The sender's side."""

    def __init__(self) -> None:
        self._last: Heartbeat | None = None
        self._chain: HashChain | None = None
        self._signed_ms = 0
        self._policy_epoch = 0

    def shorten(self, heartbeat: Heartbeat, now_ms: int, policy_epoch: int) -> Heartbeat | bytes:
        """Return a heartbeat to sign and send, or a pulse.

        :param now_ms: the wall clock
        """
        last = self._last
        chain = self._chain
        self._last = heartbeat
        if last is not None and chain is not None and _fixed(last) == _fixed(heartbeat):
            same = last.routes == heartbeat.routes and last.groups == heartbeat.groups
            recent = 0 <= now_ms - self._signed_ms < SIGN_MS and policy_epoch == self._policy_epoch
            if same and recent and len(chain) and heartbeat.counter == last.counter + 1:
                return PULSE + chain.reveal()
            heartbeat = _changes(last, heartbeat, chain.anchor)
        self._chain = HashChain()
        self._signed_ms = now_ms
        self._policy_epoch = policy_epoch
        return structs.replace(heartbeat, anchor=self._chain.anchor)


def _same_route(old: Checkpoint, new: Checkpoint) -> bool:
    """Whether only numbers differ. So changes cannot make a heartbeat grow."""
    described = (old.address, old.schema, old.secrecy) == (new.address, new.schema, new.secrecy)
    return described and old.dropped.keys() == new.dropped.keys()


def _changes(last: Heartbeat, now: Heartbeat, base: bytes) -> Heartbeat:
    """The changes between two heartbeats, or the whole newer one if it has other routes."""
    changed = [(old, new) for old, new in zip(last.routes, now.routes, strict=True) if old != new]
    if not all(_same_route(old, new) for old, new in changed):
        return now
    routes = [new for _, new in changed]
    return Heartbeat(now.name, [], now.pid, now.counter, {}, routes, [], now.groups, base=base)


class StreamReader:
    """The recipient's side, from a whole heartbeat on.

    :param signed_ms: the stamp of its frame
    """

    __slots__ = ("_link", "_places", "_signed_ms", "heartbeat")

    def __init__(self, whole: Heartbeat, signed_ms: int) -> None:
        #: the newest heartbeat, as if it had been sent whole
        self.heartbeat = whole
        self._link = whole.anchor
        self._signed_ms = signed_ms
        self._places = {one.address: place for place, one in enumerate(whole.routes)}

    def take_changes(self, changes: Heartbeat, signed_ms: int) -> bool:
        """Apply verified changes. Return False if they follow a heartbeat that was lost.

        :raises FrameRejected: with reason `route` if they name a new route
        """
        if changes.base != self.heartbeat.anchor:
            return False
        routes = list(self.heartbeat.routes) if changes.routes else self.heartbeat.routes
        for one in changes.routes:
            place = self._places.get(one.address)
            if place is None or not _same_route(routes[place], one):
                raise FrameRejected("route", "changes of a route that the heartbeat does not have")
            routes[place] = one
        self.heartbeat = structs.replace(
            self.heartbeat,
            counter=changes.counter,
            routes=routes,
            groups=changes.groups,
            anchor=changes.anchor,
        )
        self._link = changes.anchor
        self._signed_ms = signed_ms
        return True

    def take_pulse(self, pulse: bytes, now_ms: int) -> bool:
        """Apply a pulse. Return False if it is not a new one of the last signed heartbeat, or that is too old.

        :param now_ms: the wall clock
        """
        link = pulse[len(PULSE) :]
        steps = steps_between(self._link, link)
        if steps is None or abs(now_ms - self._signed_ms) > CLOCK_MS_MAX:
            return False
        self._link = link
        self.heartbeat = structs.replace(self.heartbeat, counter=self.heartbeat.counter + steps)
        return True
