"""`NamedReaders`: answers the commands about the named readers and handlers of this node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from typing import Final

from meshfold._native import batch_events
from meshfold.core import Address
from meshfold.core.errors import DecodeError, WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh.member.audit_log import AuditLog
from meshfold.mesh.member.authorization import require_admin
from meshfold.mesh.protocol.readers import (
    READER_LETTERS,
    READER_SHOW,
    READER_SYNC,
    AskReader,
    ChangedLetters,
    ChangeLetters,
    LetterRow,
    NameReader,
    ReaderStatus,
)
from meshfold.mesh.rpc.responder import Handlers
from meshfold.mesh.store.cursor_read import CursorRead
from meshfold.mesh.store.dead_letters import ReaderLetter
from meshfold.mesh.store.downstream import poll_until
from meshfold.security import GrantBook, Identity

__all__ = ("NamedReaders",)

#: Seconds that an answer waits for a reader to obey.
OBEY_S: Final = 6.0
#: Bytes of a value that are shown.
VALUE_BYTES_MAX: Final = 1000


class NamedReaders:
    """Serves the calls of `protocol/readers.py` that a node answers.

    :param readers: returns the open readers
    """

    def __init__(
        self,
        book: GrantBook,
        audit: AuditLog,
        handlers: Handlers,
        readers: Callable[[], Iterable[CursorRead]],
    ) -> None:
        self._book = book
        self._audit = audit
        self._readers = readers
        handlers.serve(READER_SHOW, self._show)
        handlers.serve(READER_SYNC, self._sync)
        handlers.serve(READER_LETTERS, self._change_letters)

    def _find(self, address: Address, name: str) -> CursorRead:
        for reader in self._readers():
            if (
                reader.has_begun
                and reader.options.name == name
                and reader.cursor.note().route == address.text
            ):
                return reader
        raise WiringError(
            f"the reader {name} of {address.short} does not run", fix="start its program", item=name
        )

    async def _show(self, sender: Identity, query: AskReader) -> ReaderStatus:
        address = Address.parse(query.route)
        self._book.require(sender.tag, Action.META_READ, address)
        if query.letters or query.event:
            # A reason can quote a value, and a dead letter can be from before any grant to read.
            require_admin(self._book, sender, "see dead letters", (address.text,))
            self._book.require(sender.tag, Action.PAYLOAD_OPEN, address)
        reader = self._find(address, query.name)
        letters = reader.cursor.letters.all()
        if query.event:
            rows = [_row(letter, _value_text(letter)) for letter in letters if letter.id == query.event]
        else:
            rows = [_row(letter) for letter in letters[len(letters) - min(len(letters), query.letters) :]]
        return ReaderStatus(reader.cursor.note().progress, rows)

    async def _sync(self, sender: Identity, query: NameReader) -> ReaderStatus:
        address = Address.parse(query.route)
        require_admin(self._book, sender, "move a reader", (address.text,))
        reader = self._find(address, query.name)
        registration = reader.registration
        await registration.tell()
        wanted = registration.taken if registration.order is None else registration.order.id
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(OBEY_S):
                await poll_until(lambda: reader.cursor.note().progress.obeyed == wanted)
                await registration.tell()
        return ReaderStatus(reader.cursor.note().progress, [], reader.refusal[:1000])

    async def _change_letters(self, sender: Identity, query: ChangeLetters) -> ChangedLetters:
        address = Address.parse(query.route)
        require_admin(self._book, sender, f"{query.action} dead letters", (address.text,))
        cursor = self._find(address, query.name).cursor
        letters = [
            letter for letter in cursor.letters.all() if query.events is None or letter.id in query.events
        ]
        events = sum(letter.batch.count for letter in letters)
        self._audit.note(sender.name, query.action, address.short, True, f"{events} events of {query.name}")
        if query.action == "redrive":
            cursor.redrive(letters)
        else:
            cursor.discard(letters)
        return ChangedLetters(len(letters), events)


def _row(letter: ReaderLetter, value: str = "") -> LetterRow:
    return LetterRow(letter.id, letter.batch.count, letter.at_ms, letter.reason, value)


def _value_text(letter: ReaderLetter) -> str:
    """Return the first value as the reader would get it, or else the beginning of its bytes."""
    batch = letter.batch
    try:
        event = batch_events(batch.route, batch.meta, batch.payload, batch.producer, batch.incarnation, ())[0]
    except DecodeError:
        return ""
    payload = event.payload or b""
    if batch.schema_id == batch.route.schema.id and 0 < len(payload) <= VALUE_BYTES_MAX:
        with contextlib.suppress(DecodeError):
            return repr(event.value)[: 2 * VALUE_BYTES_MAX]
    return repr(payload[:VALUE_BYTES_MAX])
