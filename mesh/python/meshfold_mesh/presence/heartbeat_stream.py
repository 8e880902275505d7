"""Delta encoding of heartbeats: successive ones to the same recipients carry only what has changed.

| form | sent when | content |
|---|---|---|
| whole | first; grants changed; a recipient asked | everything, signed |
| changes | counters, routes or uses changed, and every `SIGN_MS` | what changed, signed |
| pulse | nothing changed, or the node stays idle | the next link of the hash chain that was signed last |

A message names at most a page of routes. The others follow at once as changes, and the heartbeat counts when
all have arrived. A recipient that cannot apply a delta, because it has just started or lost a message,
requests a whole heartbeat. Any number of recipients can check a pulse with one hash. With a MAC, a voter
would send a different message to every node.
"""

from itertools import zip_longest
from typing import Final

import msgspec
from msgspec import structs

from meshfold_core.errors import FrameRejected
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.paging import ROUTES_MAX, WRITTEN_MAX, pages
from meshfold_mesh.protocol.records import Heartbeat, HeartbeatDelta, Tally
from meshfold_security import CLOCK_MS_MAX
from meshfold_security.hash_chain import HashChain, steps_between

__all__ = ("BEAT_NOW", "NAMES_MAX", "PULSE", "RESYNC", "HeartbeatReader", "HeartbeatWriter", "announced")

#: First bytes of a pulse, and of the request for a whole heartbeat.
#: A signed heartbeat begins with a smaller number.
PULSE: Final = b"MP\x01"
RESYNC: Final = b"MR\x01"
#: The request for an early heartbeat.
BEAT_NOW: Final = b"MB\x01"
#: The age at which a heartbeat is signed again. Pulses are accepted only as long as the signed heartbeat
#: would be.
SIGN_MS: Final = CLOCK_MS_MAX * 2 // 3
#: The maximum routes and uses in one heartbeat.
NAMES_MAX: Final = 2 * ROUTES_MAX + WRITTEN_MAX


def _fixed(heartbeat: Heartbeat) -> tuple[object, ...]:
    """Return the fields that only a full heartbeat can change."""
    return (
        heartbeat.name,
        heartbeat.pid,
        heartbeat.grants,
        heartbeat.heard,
        heartbeat.clones,
        heartbeat.start,
        heartbeat.wrap,
        heartbeat.summary,
        heartbeat.closing,
    )


def announced(groups: list[GroupRow]) -> list[object]:
    """Return what `StoreWatch` and `PolicySync` need of a heartbeat, so that a pulse never hides a change."""
    return [(row.streams, row.generation_version, row.policy) for row in groups]


class HeartbeatWriter:
    """The sender's side. A list that is the same object as in the last heartbeat is not compared."""

    def __init__(self) -> None:
        self._last: Heartbeat | None = None
        self._chain: HashChain | None = None
        self._signed_ms = 0
        self._policy_epoch = 0

    @property
    def names(self) -> int:
        """How many routes and uses a whole heartbeat has."""
        return 0 if self._last is None else len(self._last.routes) + len(self._last.reads)

    def shorten(self, heartbeat: Heartbeat, now_ms: int, policy_epoch: int) -> list[Heartbeat] | bytes:
        """Return the messages to sign and send, or a pulse.

        :param now_ms: the wall clock
        """
        last = self._last
        chain = self._chain
        self._last = heartbeat
        if last is None or chain is None or _fixed(last) != _fixed(heartbeat):
            changes = heartbeat
        else:
            changes = _changes(last, heartbeat, chain.anchor)
            same = not (changes.routes or changes.reads or changes.gone) and last.groups == heartbeat.groups
            stays_idle = (
                last.idle and heartbeat.idle and announced(last.groups) == announced(heartbeat.groups)
            )
            same = stays_idle or (same and last.idle == heartbeat.idle)
            same &= last.low_rate == heartbeat.low_rate
            recent = 0 <= now_ms - self._signed_ms < SIGN_MS and policy_epoch == self._policy_epoch
            if same and recent and len(chain) and heartbeat.counter == last.counter + 1:
                if stays_idle:
                    self._last = structs.replace(last, counter=heartbeat.counter)
                return PULSE + chain.reveal()
        self._signed_ms = now_ms
        self._policy_epoch = policy_epoch
        return self._in_pages(changes)

    def _in_pages(self, heartbeat: Heartbeat) -> list[Heartbeat]:
        """Split a heartbeat into messages, each of which continues the previous one."""
        contents = list(zip_longest(pages(heartbeat.routes), pages(heartbeat.reads), pages(heartbeat.gone)))
        messages: list[Heartbeat] = []
        for routes, reads, gone in contents or [([], [], [])]:
            self._chain = HashChain()
            message = structs.replace(
                _continuing(heartbeat, messages[-1].anchor) if messages else heartbeat,
                routes=routes or [],
                reads=reads or [],
                gone=gone or [],
                anchor=self._chain.anchor,
                more=len(messages) + 1 < len(contents),
            )
            messages.append(message)
        return messages


def _continuing(heartbeat: Heartbeat, base: bytes) -> Heartbeat:
    """A message that changes no route of the one with the anchor `base`."""
    return Heartbeat(
        heartbeat.name,
        [],
        heartbeat.pid,
        heartbeat.counter,
        {},
        [],
        [],
        heartbeat.groups,
        idle=heartbeat.idle,
        low_rate=heartbeat.low_rate,
        base=base,
    )


def _changes(last: Heartbeat, now: Heartbeat, base: bytes) -> Heartbeat:
    """The changes between two heartbeats."""
    routes: list[Tally] = []
    reads: list[str] = []
    gone: list[str] = []
    if last.routes is not now.routes:
        known = {route.address: route for route in last.routes}
        routes += [route for route in now.routes if known.pop(route.address, None) != route]
        # The remaining names were not repeated, so they have been removed.
        gone += known
    if last.reads is not now.reads:
        reads += sorted(set(now.reads).difference(last.reads))
        gone += sorted(set(last.reads).difference(now.reads))
    return structs.replace(_continuing(now, base), routes=routes, reads=reads, gone=gone)


class _Collected(msgspec.Struct):
    """What the messages since the last complete heartbeat have changed.

    The dicts of None are ordered sets.
    """

    routes: dict[str, Tally] = msgspec.field(default_factory=dict[str, Tally])
    shared: dict[str, None] = msgspec.field(default_factory=dict[str, None])
    reads: dict[str, None] = msgspec.field(default_factory=dict[str, None])
    gone: dict[str, None] = msgspec.field(default_factory=dict[str, None])


class HeartbeatReader:
    """The recipient's side, starting with the first message of a full heartbeat.

    :param signed_ms: the timestamp of that message's frame
    """

    __slots__ = (
        "_anchor",
        "_collected",
        "_link",
        "_reads",
        "_routes",
        "_signed_ms",
        "difference",
        "heartbeat",
    )

    def __init__(self, first: Heartbeat, signed_ms: int) -> None:
        #: the newest complete heartbeat, as if it had been sent in one message.
        #: A list that has not changed stays the same object.
        self.heartbeat = structs.replace(first, routes=[], reads=[], gone=[], more=False)
        #: how it differs from the one before; None while messages of the next one are missing
        self.difference: HeartbeatDelta | None = None
        self._routes: dict[str, Tally] = {}
        self._reads: dict[str, None] = {}
        self._collected = _Collected()
        self._anchor = first.base
        self._link = b""
        self._signed_ms = signed_ms
        self.take_changes(first, signed_ms)

    def take_changes(self, changes: Heartbeat, signed_ms: int) -> bool:
        """Apply verified changes. Return False if they follow a message that was lost.

        :raises FrameRejected: with reason `limit` if the heartbeat names too many routes; after that, only a
            full heartbeat is accepted
        """
        if changes.base != self._anchor:
            return False
        self.difference = None
        self._collect(changes)
        if max(len(self._routes) + len(self._reads), len(self._collected.gone)) > NAMES_MAX:
            self._anchor = b""
            raise FrameRejected("limit", f"a heartbeat with more than {NAMES_MAX} routes")
        self._anchor = changes.anchor
        self._link = changes.anchor
        self._signed_ms = signed_ms
        if not changes.more:
            self._complete(changes)
        return True

    def _collect(self, changes: Heartbeat) -> None:
        collected = self._collected
        for name in changes.gone:
            for names in (self._routes, self._reads, collected.routes, collected.shared, collected.reads):
                names.pop(name, None)
            collected.gone[name] = None
        for route in changes.routes:
            if route.address not in self._routes:
                collected.shared[route.address] = None
            self._routes[route.address] = route
            collected.routes[route.address] = route
        for use in changes.reads:
            if use not in self._reads:
                collected.reads[use] = None
                self._reads[use] = None

    def _complete(self, last: Heartbeat) -> None:
        collected = self._collected
        before = self.heartbeat
        self._collected = _Collected()
        self.heartbeat = structs.replace(
            before,
            counter=last.counter,
            routes=list(self._routes.values()) if collected.routes or collected.gone else before.routes,
            reads=list(self._reads) if collected.reads or collected.gone else before.reads,
            groups=last.groups,
            idle=last.idle,
            low_rate=last.low_rate,
            anchor=last.anchor,
        )
        self.difference = HeartbeatDelta(
            before,
            routes=list(collected.routes.values()),
            shared=list(collected.shared),
            reads=list(collected.reads),
            gone=list(collected.gone),
        )

    def take_pulse(self, pulse: bytes, now_ms: int) -> bool:
        """Apply a pulse.

        Return False if it is not a new pulse of the last signed heartbeat, or that heartbeat is too old.

        :param now_ms: the wall clock
        """
        link = pulse[len(PULSE) :]
        steps = steps_between(self._link, link)
        if steps is None or self.difference is None or abs(now_ms - self._signed_ms) > CLOCK_MS_MAX:
            return False
        self._link = link
        self.difference = HeartbeatDelta(self.heartbeat, [], [], [], [])
        self.heartbeat = structs.replace(self.heartbeat, counter=self.heartbeat.counter + steps)
        return True
