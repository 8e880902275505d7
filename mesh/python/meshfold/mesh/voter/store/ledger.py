"""`Ledger`: the leading voter's account of one generation of the stream. It counts, countersigns and removes messages.

Invariant: the stream has at least what the saved usages say. So a usage is saved before its messages are removed, and a stream
that has less has lost data.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import OrderedDict, deque
from typing import Final

from meshfold.core import Address
from meshfold.core.model.registry import Action
from meshfold.mesh.durable.entry import LABEL_HEADER, Label, ticket_for
from meshfold.mesh.durable.entry_reader import Delivery
from meshfold.mesh.durable.messages import Anchor, Declared
from meshfold.mesh.durable.proofs import learn_writer
from meshfold.mesh.enrolment.link_grants import is_mirror
from meshfold.mesh.runtime.runtime import Runtime
from meshfold.mesh.voter.store.catalog import Catalog, Head
from meshfold.mesh.voter.store.stream import CALL_S, Stream
from meshfold.mesh.voter.store.usage import Usage
from meshfold.security import Identity
from meshfold.security.stored import DIGESTS_MAX, StoreCheckpoint
from msgspec import structs

__all__ = ("Ledger",)

#: Bytes that the server stores with each message, besides subject, headers and data.
MESSAGE_BYTES: Final = 34
#: Headers of a message with a label: that, its size, and the expected stream.
HEADERS: Final = frozenset((LABEL_HEADER, "Nats-Msg-Size", "Nats-Expected-Stream"))
#: Entries that may wait for their checkpoint. Further ones get none, so their writers store them again.
UNSIGNED_MAX: Final = 256 * DIGESTS_MAX
#: If a writer owns its route again, its entries of this time before are signed, too. It may not have noticed the revocation, and
#: would store them again behind later ones.
REGRANTED_NS: Final = 2 * 10**9
#: Foreign messages that are collected before they are removed, and usages that are saved at once.
AT_ONCE: Final = 64
#: Entries from other sites whose digests are remembered, so that `lacks` need not fetch them.
MIRRORED_MAX: Final = 4096


class Ledger:
    """Valid while this voter leads in `term`, and the broker loses nothing."""

    def __init__(self, runtime: Runtime, catalog: Catalog, stream: Stream, head: Head, term: int) -> None:
        self._runtime = runtime
        self._catalog = catalog
        self._stream = stream
        self.head = head
        self.term = term
        self.routes = catalog.routes()
        self._usages: dict[str, Usage] = {}
        #: the last message that was counted, and the last one up to which all checkpoints are stored
        self.counted = self.signed = head.counted
        self._unsigned: dict[tuple[Address, bytes], list[tuple[int, bytes]]] = {}
        self._unsigned_count = 0
        #: the last entries of writers that did not own their routes
        self._refused: dict[tuple[Address, bytes], deque[tuple[Anchor, bytes]]] = {}
        self._mirrored: OrderedDict[int, bytes] = OrderedDict()
        self._addresses: dict[str, Address] = {}
        self._foreign: list[int] = []
        self._unsaved: set[str] = set()
        #: an earlier leader may have ended between saving and purging
        self._unpurged = set(self.routes)
        #: whether `settle` should not wait for its time
        self.urgent = False
        #: whether the stream has entries that cannot be read
        self.damaged = False

    def usage(self, address: str) -> Usage:
        """The usage of a route."""
        if address not in self._usages:
            self._usages[address] = self._catalog.usage(address, self.head.generation)
        return self._usages[address]

    def declared(self, address: str, writer: bytes) -> Declared:
        """What a writer needs to store entries of a route."""
        return Declared(
            self.head.stream, self.head.generation, ticket_for(self.routes[address].secret, writer)
        )

    def count(self, message: Delivery) -> None:
        """Count the next message of the stream, of which only the headers are here."""
        self.counted = message.anchor
        if not self._count(message):
            self._runtime.refusals.reject("header", "a foreign message in the stream")
            self._foreign.append(message.seq)
            self.urgent |= len(self._foreign) >= AT_ONCE

    def _count(self, message: Delivery) -> bool:
        """Return False if no writer of the route has stored the message."""
        *prefix, address = message.subject.split(".", 4)
        record, headers = self.routes.get(address), message.headers
        size = headers.get("Nats-Msg-Size", "")
        if record is None or not (size.isdecimal() and len(size) < 10):
            return False
        # The server appends the size. After an unfinished line it is part of another header, and `size` is the writer's word.
        stream = self.head.stream
        if not headers.keys() <= HEADERS or headers.get("Nats-Expected-Stream", stream) != stream:
            return False
        label = Label.check(headers.get(LABEL_HEADER, ""), record.secret, message.subject, int(size))
        if label is None:
            return False
        usage, is_entry = self.usage(address), prefix[2] == "s"
        if message.seq > usage.last_seq and message.seq >= usage.floor_seq:
            sender = prefix[2].encode() + label.writer
            if (label.run, label.number) <= usage.labels.get(sender, (0, 0)):
                return False
            usage.labels[sender] = label.run, label.number
            extra = (
                MESSAGE_BYTES + len(message.subject) + sum(len(k) + len(v) + 4 for k, v in headers.items())
            )
            usage.add(message.anchor, int(size) + extra, label.events if is_entry else None, record.retention)
            self._unsaved.add(address)
            self.urgent |= usage.size_bytes > record.retention.size_bytes * 9 // 8
        if is_entry:
            self._note_entry(address, message, label)
        return True

    def _note_entry(self, text: str, message: Delivery, label: Label) -> None:
        address = self._addresses.get(text) or self._addresses.setdefault(text, Address.parse(text))
        seq, key = message.seq, (address, label.writer)
        if not self._owns(address, label.writer):
            self._refused.setdefault(key, deque(maxlen=DIGESTS_MAX)).append((message.anchor, label.digest))
        elif self._unsigned_count < UNSIGNED_MAX:
            since_ns, refused = message.time_ns - REGRANTED_NS, self._refused.pop(key, ())
            before = [(at.seq, digest) for at, digest in refused if at.time_ns >= since_ns]
            self._unsigned.setdefault(key, []).extend((*before, (seq, label.digest)))
            self._unsigned_count += len(before) + 1
        if is_mirror(text):
            self._mirrored[seq] = label.digest
            if len(self._mirrored) > MIRRORED_MAX:
                self._mirrored.popitem(last=False)

    def _owns(self, address: Address, tag: bytes) -> bool:
        book = self._runtime.book
        if book.probe(tag, Action.OWN, address).allowed:
            return True
        # The writer may have stopped before this voter started.
        if (writer := self._catalog.writer(address.text, tag)) is not None:
            learn_writer(self._runtime, writer)
        return book.decide(tag, Action.OWN, address).allowed

    async def settle(self) -> None:
        """Remove foreign messages and what exceeds a size or count, then store the checkpoints that are due."""
        self.urgent = False
        while self._foreign:
            await self._stream.delete(self.head.stream, self._foreign[-1])
            self._foreign.pop()
        await self.expire(self._unsaved, 0)
        for (address, tag), entries in list(self._unsigned.items()):
            while entries:
                await self._sign(address, tag, entries[:DIGESTS_MAX])
                del entries[:DIGESTS_MAX]
            del self._unsigned[address, tag]
        self.signed, self._unsigned_count = self.counted, 0

    async def _sign(self, address: Address, tag: bytes, entries: list[tuple[int, bytes]]) -> None:
        runtime, writer = self._runtime, self._catalog.writer(address.text, tag)
        if writer is not None and address.text in self.routes:
            node_pub = (runtime.directory.lookup(tag) or Identity.parse(writer.identity)).node_pub
            record = StoreCheckpoint.sign(runtime.keys, runtime.context.cluster, address, node_pub, entries)
            declared = self.declared(address.text, runtime.identity.tag)
            await self._stream.jetstream.store(
                runtime.subjects.checkpoints(tag, address), record, 0, declared, CALL_S
            )

    async def expire(self, addresses: set[str], now_ns: int) -> None:
        """Remove what is beyond the retention of these routes at a time."""
        self._unpurged |= {
            one for one in addresses if self.usage(one).expire(self.routes[one].retention, now_ns)
        }
        for address in list(self._unpurged):
            await self._purge(address)

    async def trim(self, address: str, before_seq: int, mark: int = 0) -> None:
        """Remove the messages of a route before a number."""
        usage = self.usage(address)
        usage.trim(before_seq)
        usage.mark = max(usage.mark, mark)
        self._unpurged.add(address)
        await self._purge(address)

    async def _purge(self, address: str) -> None:
        usage = self.usage(address)
        await self._catalog.put_usage(address, usage)
        await self._stream.purge(self.head.stream, address, usage.floor_seq)
        self._unpurged.discard(address)

    async def remove(self, address: str) -> None:
        """Forget a route whose messages were removed."""
        await self._catalog.remove(address)
        del self.routes[address]
        self._usages.pop(address, None)
        self._addresses.pop(address, None)
        self._unsaved.discard(address)
        self._unpurged.discard(address)

    async def save(self) -> None:
        """Save the usages and the head, so that the next leader continues here."""
        while some := list(self._unsaved)[:AT_ONCE]:
            await asyncio.gather(*(self._catalog.put_usage(one, self.usage(one)) for one in some))
            self._unsaved.difference_update(some)
        self.head = structs.replace(self.head, counted=self.signed)
        await self._catalog.put_head(self.head)

    async def lacks(self, address: str, seq: int, digest: bytes) -> bool:
        """Whether an entry that the broker acknowledged was lost before it was counted. `is_intact` finds later losses."""
        if self._mirrored.get(seq) == digest:
            return False
        message = await self._stream.message(self.head.stream, seq=seq)
        if message is not None:
            return hashlib.sha256(message.data).digest() != digest
        return address not in self.routes or seq >= self.usage(address).floor_seq

    async def is_intact(self, address: str | None) -> bool:
        """Whether the stream has the last message that was counted, and the entries of a route; None for all routes."""
        name, counted = self.head.stream, self.counted
        missing = {one: self.usage(one).entries for one in self.routes if address in (None, one)}
        info = await self._stream.info(
            name, self._runtime.subjects.pattern("s", address or ">", own_site=False)
        )
        for subject, entries in info.state.subjects.items():
            if (route := subject.split(".", 4)[-1]) in missing:
                missing[route] -= entries
        if (
            self.damaged
            or info.state.last_seq < counted.seq
            or any(entries > 0 for entries in missing.values())
        ):
            return False
        message = await self._stream.message(name, seq=counted.seq) if counted.seq else None
        return message is None or message.time_ns == counted.time_ns
