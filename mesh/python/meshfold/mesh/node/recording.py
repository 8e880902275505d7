"""`Node.record` writes the sealed frames of a route to a file, and `Node.replay` opens them later.

A recording has the frames as the broker carried them, so it can be made without keys. Replaying needs REPLAY_READ, and the keys of
the epochs in which the frames were sealed; a voter sends those that the grant names. The identity and grants of each sender are in
the recording, because the sender may be gone by then. They are signed, so they need no trust.

Format: `MFR1` | length of the address u16 | address | n x (kind 1 | length u32 | bytes). Kinds: `d` and `m` frames, `i` identity,
`g` grant.
"""

from __future__ import annotations

import asyncio
import os
import struct
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, Literal

from meshfold.core import Event, Graph, Route
from meshfold.core.errors import ConfigError, DecodeError, FrameRejected, SchemaMismatch
from meshfold.core.formats import Format
from meshfold.core.links.inlet import Inlet
from meshfold.core.model.registry import Action
from meshfold.core.ports import Message, Subscribed
from meshfold.mesh.base.files import as_config_error
from meshfold.mesh.member.connection import BrokerConnection
from meshfold.mesh.member.directory import Directory
from meshfold.mesh.member.this_node import ThisNode
from meshfold.security import Grant, GrantBook, Opener
from meshfold.security.frame import HEADER_BYTES, KEY_EPOCHS, SENDER_TAG

if TYPE_CHECKING:
    from meshfold.mesh.store.earlier_keys import EarlierKeys

__all__ = ("Recording", "ReplayedRecording", "begin_recording", "replay_file")

MAGIC: Final = b"MFR%d" % Format.RECORDING.version
#: The largest recording. Later frames are only counted.
FILE_BYTES_MAX: Final = 16 * 1024**3
FRAME_BYTES_MAX: Final = 1024 * 1024
SENDERS_MAX: Final = 4096
_HEAD: Final = struct.Struct(">cI")
_KINDS: Final = (b"d", b"m", b"i", b"g")


class Recording:
    """A recording in progress. Close it to complete the file."""

    def __init__(
        self,
        directory: Directory,
        book: GrantBook,
        connection: BrokerConnection,
        route: Route[Any],
        form: Literal["d", "m"],
        path: Path,
        file: IO[bytes],
    ) -> None:
        self._directory = directory
        self._book = book
        self._connection = connection
        self.route = route
        self.form = form
        self.path = path
        self._file = file
        self._size = file.tell()
        self._senders: set[bytes] = set()
        self._subscription: Subscribed | None = None
        #: frames written, and frames left out because the file was full
        self.frames = self.left_out = 0

    async def begin(self) -> None:
        """Subscribe to the route."""
        subject = self._connection.subjects.route_any_site(self.form, self.route.addr)
        self._subscription = await self._connection.transport.subscribe(subject, self._on_message)

    def _on_message(self, message: Message) -> None:
        data = message.data
        if self._size + _HEAD.size + len(data) > FILE_BYTES_MAX or len(data) > FRAME_BYTES_MAX:
            self.left_out += 1
            return
        self._write_sender(data[SENDER_TAG])
        self._put(self.form.encode(), data)
        self.frames += 1

    def _write_sender(self, tag: bytes) -> None:
        """Write identity and grants of a sender, once they are known."""
        identity = self._directory.lookup(tag)
        if tag in self._senders or identity is None or len(self._senders) >= SENDERS_MAX:
            return
        self._senders.add(tag)
        self._put(b"i", identity.raw)
        for grant in self._book.grants_of(tag):
            self._put(b"g", grant.raw)

    def _put(self, kind: bytes, data: bytes) -> None:
        self._file.write(_HEAD.pack(kind, len(data)) + data)
        self._size += _HEAD.size + len(data)

    async def close(self) -> None:
        """Stop recording and close the file. Idempotent."""
        if self._subscription is not None:
            await self._subscription.close()
            self._subscription = None
            self._file.close()


class ReplayedRecording(list[Event[Any]]):
    """The events of a recording, in order, and the number of refused frames by reason."""

    def __init__(self) -> None:
        super().__init__()
        self.frames = 0
        self.rejected: Counter[str] = Counter()


async def begin_recording(
    me: ThisNode,
    directory: Directory,
    book: GrantBook,
    connection: BrokerConnection,
    route: Route[Any],
    path: Path,
) -> Recording:
    """Record a route from now on. See `Node.record`."""
    book.require(me.identity.tag, Action.META_READ, route.addr)
    whole = book.probe(me.identity.tag, Action.PAYLOAD_OPEN, route.addr).allowed
    with as_config_error("write the recording"):
        file = path.open("xb")
    address = route.address.encode()
    file.write(MAGIC + struct.pack(">H", len(address)) + address)
    recording = Recording(directory, book, connection, route, "d" if whole else "m", path, file)
    try:
        await recording.begin()
    except BaseException:
        file.close()
        os.unlink(path)
        raise
    return recording


def _parts(path: Path, route: Route[Any]) -> Iterator[tuple[str, bytes]]:
    """Yield kind and bytes of each part. An incomplete last part is left out.

    :raises ConfigError: if the file is not a recording of the route
    """
    with as_config_error("read the recording"):
        file = path.open("rb")
    with file:
        head = file.read(len(MAGIC) + 2)
        if head[:3] == MAGIC[:3] and head[3:4].isdigit():
            Format.RECORDING.check(int(head[3:4]), path)
        size = struct.unpack(">H", head[-2:])[0] if len(head) == len(MAGIC) + 2 else 0
        address = file.read(size)
        if head[: len(MAGIC)] != MAGIC or address != route.address.encode():
            raise ConfigError(f"{path} is not a recording of {route.text}", item=str(path))
        while len(head := file.read(_HEAD.size)) == _HEAD.size:
            kind, size = _HEAD.unpack(head)
            data = file.read(min(size, FRAME_BYTES_MAX))
            if kind not in _KINDS or len(data) != size:
                return
            yield kind.decode(), data


async def replay_file(
    me: ThisNode,
    directory: Directory,
    book: GrantBook,
    opener: Opener,
    earlier_keys: EarlierKeys,
    route: Route[Any],
    path: Path,
) -> ReplayedRecording:
    """Open a recording. Each frame passes the checks of a live one, except for those of its time. See `Node.replay`."""
    book.require(me.identity.tag, Action.REPLAY_READ, route.addr)
    payloads = book.probe(me.identity.tag, Action.PAYLOAD_OPEN, route.addr).allowed
    for key_epochs in await asyncio.to_thread(_key_epochs_in, path, route):
        await earlier_keys.fetch(route, key_epochs, payloads=payloads)
    return await asyncio.to_thread(_open_all, me, directory, book, opener, route, path)


def _key_epochs_in(path: Path, route: Route[Any]) -> list[bytes]:
    frames = (data for kind, data in _parts(path, route) if kind in "dm" and len(data) >= HEADER_BYTES)
    return sorted({frame[KEY_EPOCHS] for frame in frames})


def _open_all(
    me: ThisNode, directory: Directory, book: GrantBook, opener: Opener, route: Route[Any], path: Path
) -> ReplayedRecording:
    graph = Graph(name="replay")
    replayed = ReplayedRecording()
    inlet = graph.links.inlet(route, name="recording")
    graph.observe(route, replayed.append)
    for kind, data in _parts(path, route):
        try:
            if kind == "i":
                directory.admit(data)
            elif kind == "g":
                book.add(Grant.parse(data), me.clock.now_ms())
            else:
                replayed.frames += 1
                _push(opener, route, inlet, "d" if kind == "d" else "m", data)
        except FrameRejected as error:
            replayed.rejected[error.reason] += 1
        except (DecodeError, SchemaMismatch):
            replayed.rejected["batch"] += 1
    return replayed


def _push(opener: Opener, route: Route[Any], inlet: Inlet, form: Literal["d", "m"], frame: bytes) -> None:
    """Open a frame, and push its events into the graph that collects them."""
    opened = opener.open_recorded(
        form,
        route.addr,
        frame,
        allow_plain=route.secrecy == "none",
        allow_unsigned=route.secrecy == "group",
    )
    if opened.header.schema_id != route.schema.id:
        raise FrameRejected("schema", "a recording of another schema")
    inlet.push(opened.meta, opened.payload, producer=opened.sender.tag, incarnation=opened.header.incarnation)
