"""`Follower`: the batches of durable routes in the order of the stream: verified, opened, and each once.

History and new entries come from the same consumer, so there is no switch between them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Self

from meshfold.core import Route
from meshfold.core.errors import DecodeError, FrameRejected, GrantDenied, KeyMissing, SchemaMismatch
from meshfold.core.model.registry import Action, FrameKind
from meshfold.core.schema import rewrite_payloads
from meshfold.mesh.member.policy_sync import PolicySync
from meshfold.mesh.member.refusals import Refusals
from meshfold.mesh.member.sealing import Sealing
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.store.entry import SNAPSHOT_SCHEMA, EntryHeader, is_for_reader, unpack
from meshfold.mesh.store.entry_reader import EntryReader, Lag, StreamMessage
from meshfold.mesh.store.position import TIMES, Position
from meshfold.mesh.store.proofs import Proofs
from meshfold.security import Header, Identity, Keyring, Opened
from meshfold.security.chunks import Chunk, Reassembly
from meshfold.security.epochs import unpack_vector
from meshfold.security.frame import Flags

__all__ = ("KEY_POLL_S", "Follower", "StoredBatch", "key_is_gone")

#: Seconds between two attempts to open a frame whose key is missing.
KEY_POLL_S: Final = 0.1
#: Attempts before the key of an earlier epoch counts as not granted, and before an epoch counts as one that does not exist.
PAST_KEY_ATTEMPTS: Final = 10
NEXT_KEY_ATTEMPTS: Final = 900
#: An attempt counts only if the voters were heard within this time.
VOTERS_HEARD_MS: Final = 15_000
#: Entries for which the position stays before a batch whose chunks are incomplete.
CHUNK_ENTRIES_MAX: Final = 65_536
#: Frames and bytes after which other tasks get a turn.
TURN_FRAMES: Final = 16
TURN_BYTES: Final = 256 * 1024


@dataclass(frozen=True, slots=True)
class StoredBatch:
    """A batch from the store. `payload` is None for a reader of metadata."""

    #: the number of its entry in the stream
    seq: int
    route: Route[Any]
    #: the node that stored it
    sender: bytes
    producer: bytes
    incarnation: bytes
    first_seq: int
    count: int
    schema_id: bytes
    meta: bytes
    payload: bytes | None
    #: the fencing token that the sender named
    token: int
    #: events at its beginning that an earlier batch had, too
    seen: int = 0
    #: events that are missing before it, and the entry with the last events before them
    missed: int = 0
    previous_seq: int = 0
    #: whether later events of its incarnation came first
    late: bool = False
    #: the hybrid clock of its writer when it was sealed
    hlc: int = 0

    @property
    def last_seq(self) -> int:
        """The number of its last event."""
        return self.first_seq + self.count - 1

    @property
    def source(self) -> bytes:
        """Its key in `Position.sources`."""
        return self.route.addr.tag + self.producer + self.incarnation

    def upcast(self, reject: Callable[[str, str], object]) -> bytes | None:
        """Return the payload section in the route's schema. A value that cannot be converted is left out, and rejected.

        :raises SchemaMismatch: if the route does not accept the schema of the batch
        """
        schema = self.route.schema
        if self.schema_id == schema.id:
            return self.payload
        if self.schema_id not in schema.upcasters:
            raise SchemaMismatch(
                f"{self.route.text} has stored events of another schema than the one declared here",
                fix="declare the route with that schema, accept it as an older version, or begin later with since=",
                route=self.route.text,
                expected=schema.name,
                found=self.schema_id.hex(),
            )

        def upcast(data: bytes) -> bytes | None:
            try:
                return schema.upcast(self.schema_id, data)
            except DecodeError:
                reject("schema", self.route.text)
                return None

        return None if self.payload is None else rewrite_payloads(self.payload, upcast)


def key_is_gone(
    me: ThisNode, trust: MeshTrust, keyring: Keyring, route: Route[Any], header: Header, attempts: int
) -> bool:
    """Whether the epoch of a frame was shredded, or never existed.

    :raises GrantDenied: if it has ended, and this node was not given its key
    """
    vector = unpack_vector(header.key_epochs)
    tokens = route.addr.tokens
    epochs = keyring.epochs
    name = me.identity.name
    if any(raised.shredded and (raised.path, raised.vector) == (tokens, vector) for raised in epochs.raises):
        return True
    current = epochs.vector(tokens, me.clock.now_ms())
    if vector < current and attempts >= PAST_KEY_ATTEMPTS:
        # A grant to read since a time gives no key that began before, whatever may be replayed.
        limited = any(
            trust.book.opens_since(me.identity.tag, action, route.addr)
            for action in (Action.META_READ, Action.PAYLOAD_OPEN)
        )
        reading = " --action META_READ --action PAYLOAD_OPEN" if limited else ""
        raise GrantDenied(
            f"{name} may not REPLAY_READ {route.text}: events of policy epoch {header.policy_epoch} are stored"
            " under a key that was replaced",
            fix=f"to allow it, run: meshfold grant issue {name} {route.text}{reading} --action REPLAY_READ"
            f" --caveat epochs=0..{trust.policy_epoch}",
            principal=name,
            action="REPLAY_READ",
            route=route.text,
            because="no grant includes that key, or it is older than the newest 1,024 that the grants include",
        )
    return vector > current and attempts >= NEXT_KEY_ATTEMPTS


class Follower:
    """Reads durable routes. Made by `DurableLog.follow`. One task at a time may use it."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        refusals: Refusals,
        policy_sync: PolicySync,
        proofs: Proofs,
        entries: EntryReader,
        routes: Sequence[Route[Any]],
        position: Position,
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._refusals = refusals
        self._policy_sync = policy_sync
        self._proofs = proofs
        self.entries = entries
        self._routes = {route.address: route for route in routes}
        #: what this node needs for each route; it stays the same, so that a lost grant stops the reader
        self._actions = {route.address: self._action(route) for route in routes}
        #: after the last batch that was returned
        self.position = position
        #: the number of the last entry that was read
        self.entry_seq = 0
        self._frames: deque[tuple[StreamMessage, Route[Any], bytes]] = deque()
        self._chunks = Reassembly()
        self._entries_since_chunk = 0
        self._work = 0
        #: the route and the entry behind which the last batch found events missing
        self._gap: tuple[str, int] | None = None
        #: events that were skipped because the reader had them, and because their keys do not exist
        self.duplicates = 0
        self.unreadable = 0
        #: why events are missing before the last batch, unless they have expired here
        self.loss_reason = "link_loss"

    def _action(self, route: Route[Any]) -> Action:
        allowed = (
            action
            for action in (Action.PAYLOAD_OPEN, Action.OWN)
            if self._trust.book.probe(self._me.identity.tag, action, route.addr).allowed
        )
        return next(allowed, Action.META_READ)

    @property
    def caught_up(self) -> bool:
        """Whether nothing was stored behind the last batch when that was sent."""
        return self.entries.caught_up and not self._frames

    def lag(self) -> Lag:
        """Return how far the next batch is behind."""
        return self.entries.lag(len(self._frames))

    async def next(self) -> StoredBatch:
        """Return the next batch. It waits for the broker and the voters. Cancelling it loses nothing, and neither does an error.

        :raises GrantDenied: if this node may not read a route, or needs REPLAY_READ for the next frame
        :raises ConfigError: if the server has no JetStream
        """
        while (batch := await self.poll()) is None:
            pass
        return batch

    async def backlog(self) -> AsyncIterator[StoredBatch]:
        """Yield batches until `caught_up`. Raises as `next`."""
        while not self.caught_up:
            if (batch := await self.poll()) is not None:
                yield batch

    async def poll(self) -> StoredBatch | None:
        """Work on the next frame, and return its batch if that is new. Raises as `next`."""
        if self._gap is not None:
            gap = self._gap
            self._gap = None
            await self._proofs.report_gap(*gap)
        if self._work >= TURN_BYTES:
            self._work = 0
            await asyncio.sleep(0)
        self._work += TURN_BYTES // TURN_FRAMES
        if not self._frames and (delivery := await self.entries.poll()) is not None:
            self._unpack(delivery)
        if not self._frames:
            return None
        entry, route, frame = self._frames[0]
        self._work += len(frame)
        self._trust.require(self._actions[route.address], route)
        try:
            batch = await self._take(entry, route, frame)
        except FrameRejected as error:
            self._refusals.reject(error.reason, route.text)
            self._frames.clear()
            return None
        self._frames.popleft()
        if batch is not None and batch.missed:
            self._gap = route.address, batch.previous_seq
        if not self._frames:
            self._finish(entry)
        return batch

    def _unpack(self, entry: StreamMessage) -> None:
        try:
            route = self._routes.get(entry.subject.split(".", 4)[-1])
            if route is None:
                raise FrameRejected("route", "an entry of another route")
            self._frames.extend((entry, route, frame) for frame in unpack(entry.data))
        except FrameRejected as error:
            self._refusals.reject(error.reason, entry.subject)

    def _finish(self, entry: StreamMessage) -> None:
        """Move the position behind an entry, unless a reader that resumes there would miss chunks."""
        self.entry_seq = entry.seq
        self._entries_since_chunk += 1
        if self._entries_since_chunk == CHUNK_ENTRIES_MAX:
            self._chunks = Reassembly()
        if not len(self._chunks):
            self.position.anchor = entry.anchor

    async def _take(self, entry: StreamMessage, route: Route[Any], frame: bytes) -> StoredBatch | None:
        header = Header.parse(frame)
        payloads = self._actions[route.address] is not Action.META_READ
        if not is_for_reader(header, payloads=payloads):
            return None
        sender = await self._proofs.writer(route.addr, header.sender_tag, entry)
        opened = await self._open(route, header, frame, sender, payloads)
        if opened is not None and header.kind is FrameKind.CHUNK:
            opened = self._reassemble(route, opened)
        return None if opened is None else self._note(entry, route, opened)

    async def _open(
        self, route: Route[Any], header: Header, frame: bytes, sender: Identity, payloads: bool
    ) -> Opened | None:
        """Open a frame, and wait for its key if that can still come. Return None if it is not needed or never will."""
        attempts = 0
        while True:
            try:
                return self._sealing.opener.open_stored(
                    route.addr, frame, sender, route.secrecy, payloads=payloads
                )
            except KeyMissing:
                attempts += self._trust.policy.in_grace(self._me.clock.mono_ms(), VOTERS_HEARD_MS)
            source = route.addr.tag + sender.tag + header.incarnation
            numbers = header.first_seq, header.first_seq + header.n_events - 1
            has_events = header.schema_id != SNAPSHOT_SCHEMA
            if has_events and self.position.has(source, *numbers):
                return None
            if self._had_later_frame(route, header):
                return None
            if key_is_gone(self._me, self._trust, self._sealing.keyring, route, header, attempts):
                if has_events:
                    self.position.touch(source).add(*numbers)
                    self.unreadable += header.n_events
                return None
            self._policy_sync.request_keys()
            await asyncio.sleep(KEY_POLL_S)

    def _had_later_frame(self, route: Route[Any], header: Header) -> bool:
        """Whether this is an output of work that was stored again. Its origin is sealed, so its time has to tell."""
        return self.position.has(route.addr.tag + TIMES + header.sender_tag, header.hlc, header.hlc)

    def _reassemble(self, route: Route[Any], opened: Opened) -> Opened | None:
        header = opened.header
        self._entries_since_chunk = 0
        # The metadata of a chunk ends with the hash of its batch.
        key = route.addr.digest, opened.sender.tag, opened.meta[-32:], header.first_seq
        try:
            whole = self._chunks.add(
                key, Chunk(opened.meta, opened.payload or b"", bool(header.flags & Flags.LAST))
            )
        except FrameRejected as error:
            # Usually it was stored twice. The other frames of its entry may still be new.
            self._refusals.reject(error.reason, route.text)
            return None
        return None if whole is None else Opened(header, opened.sender, *whole)

    def _note(self, entry: StreamMessage, route: Route[Any], opened: Opened) -> StoredBatch | None:
        """Add a batch to the position, and return it unless it was there."""
        header = opened.header
        sender = opened.header.sender_tag
        (token, origin), meta = EntryHeader.unwrap(opened.meta)
        ids = (sender, header.incarnation) if origin is None else (origin.producer, origin.incarnation)
        first = header.first_seq
        last = header.first_seq + header.n_events - 1
        make_batch = partial(
            StoredBatch,
            seq=entry.seq,
            route=route,
            sender=sender,
            producer=ids[0],
            incarnation=ids[1],
            first_seq=first,
            count=header.n_events,
            schema_id=header.schema_id,
            meta=meta,
            payload=opened.payload,
            token=token,
        )
        if header.schema_id == SNAPSHOT_SCHEMA:
            return make_batch()
        if origin is not None:
            times = self.position.touch(route.addr.tag + TIMES + sender)
            times.add(min(times.last or header.hlc, header.hlc), header.hlc)
        seen = self.position.touch(route.addr.tag + b"".join(ids))
        known = seen.leading(first, last)
        highest = seen.last
        previous_seq = seen.entry_seq
        self.duplicates += known
        if known == header.n_events:
            return None
        # A reader that began in the middle does not want the earlier events, even if they are stored again.
        seen.add(1 if self.position.since_ns and not highest else first, last)
        seen.entry_seq = entry.seq
        missed = max(0, first - highest - 1) if highest else 0
        return make_batch(
            seen=known, missed=missed, previous_seq=previous_seq, late=last < highest, hlc=header.hlc
        )

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StoredBatch:
        return await self.next()

    async def close(self) -> None:
        """Stop reading. Idempotent."""
        await self.entries.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
