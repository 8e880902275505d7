"""Verifies and decrypts the stored frames of this mesh.

It waits for proofs and keys that may still arrive.
"""

import asyncio
import contextlib
from functools import partial
from typing import Any, Final, Literal

from meshfold_core.errors import FrameRejected, KeyMissing
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_core.model.problems import Problems
from meshfold_core.model.registry import Action, FrameKind
from meshfold_core.model.route import Route, Secrecy
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.earlier_keys import EarlierKeys
from meshfold_mesh.durable.client.schemas import SchemaCache
from meshfold_mesh.durable.client.writers import Writers
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, is_for_reader, is_from_voter, unpack
from meshfold_mesh.durable.reading.deduplicator import Deduplicator, chunk_of
from meshfold_mesh.durable.reading.frames import StoredFrame
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_native import WriterKeys
from meshfold_security import Header, Identity, Opened
from meshfold_security.chunks import Reassembler
from meshfold_security.epochs import unpack_vector
from meshfold_security.frame import Flags
from meshfold_security.outbox_keys import OutboxKeys

__all__ = ("StoredFrameOpener",)

#: Seconds between two attempts to open a frame whose key is missing.
KEY_POLL_S: Final = 0.1
#: Seconds after which a missing key is a problem.
PROBLEM_S: Final = 5.0

_NoKey = Literal["before_permission", "gone"]

_log = get_logger("meshfold.mesh")


class StoredFrameOpener:
    """Opens frames for all readers of one node."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        policy_sync: PolicySync,
        writers: Writers,
        problems: Problems,
        schemas: SchemaCache,
        earlier_keys: EarlierKeys,
    ) -> None:
        self._me = me
        #: The tag of this node.
        self.tag = me.identity.tag
        self.predecessors = me.predecessors
        self.fingerprint = me.mesh_fingerprint
        self._trust = trust
        self._sealing = sealing
        self._policy_sync = policy_sync
        self._writers = writers
        self._problems = problems
        self.schemas = schemas
        self.earlier_keys = earlier_keys

    def action_for(self, route: Route[Any]) -> Action:
        """Return the permission with which this node can read the most of a route."""
        allowed = (
            action for action in (Action.PAYLOAD_OPEN, Action.OWN) if self._trust.allows(action, route)
        )
        return next(allowed, Action.META_READ)

    def require(self, action: Action, route: Route[Any]) -> None:
        """Raise `GrantDenied` if this node does not have a permission."""
        self._trust.require(action, route)

    def may_own(self, route: Route[Any]) -> bool:
        """Return whether this node may publish on a route."""
        return self._trust.allows(Action.OWN, route)

    def open_row(
        self, route: Route[Any], row: Row, action: Action, keys: OutboxKeys | None = None
    ) -> Opened | None:
        """Open the batch in a row of this node's outbox.

        Return None if it has nothing for a reader with this permission. Plaintext is accepted, because the
        row is encrypted before it is sent if the policy requires that.

        :raises KeyMissing: if its key is not here
        :raises FrameRejected: if it is damaged
        """
        payloads = action is not Action.META_READ
        chunks = None
        key_of = None if keys is None else keys.key_of
        for frame in unpack(row.frames):
            if is_for_reader(Header.parse(frame), payloads=payloads):
                opened = self._sealing.opener.open_stored(
                    route.addr, frame, self._me.identity, "none", payloads=payloads, key_of=key_of
                )
                if opened.header.kind is not FrameKind.CHUNK:
                    return opened
                chunks = Reassembler() if chunks is None else chunks
                if (whole := chunks.add(*chunk_of(route, opened))) is not None:
                    return Opened(opened.header, opened.sender, *whole)
        return None

    def row_metadata(self, route: Route[Any], row: Row) -> list[tuple[Header, bytes]]:
        """Return the header and the metadata section of each batch in a row that is ready to be sent.

        It raises the errors of `open_row`.
        """
        decrypt = self._sealing.opener.own_metadata
        batches = [
            (header, decrypt(route.addr, frame, header, self._me.identity))
            for frame in unpack(row.frames)
            if (header := Header.parse(frame)).kind is FrameKind.EVENT
        ]
        if batches:
            return batches
        if (opened := self.open_row(route, row, Action.OWN)) is None:
            raise FrameRejected("chunk", "a row with an incomplete batch")
        return [(opened.header, opened.meta)]

    def want_key(self, route: Route[Any]) -> None:
        """Prefetch the key of a route, if it has to be requested by name."""
        self._trust.wildcard_routes.want("m", route.addr)

    async def take(self, frame: StoredFrame, action: Action, deduplicator: Deduplicator) -> Batch | None:
        """Return the batch of a frame, if it is whole and new to a reader with this permission.

        It raises the errors of `open`.
        """
        opened = await self.open(frame, action, deduplicator)
        if opened is None:
            return None
        description = await self.schemas.describe(frame.route, opened.header.schema_id)
        whole = deduplicator.whole(frame.route, opened)
        return None if whole is None else deduplicator.add(frame.entry, frame.route, whole, description)

    async def open(
        self,
        frame: StoredFrame,
        action: Action,
        deduplicator: Deduplicator,
        *,
        may_skip: bool = False,
        payloads: bool = True,
        wants_events: bool = False,
    ) -> Opened | None:
        """Verify and decrypt a frame, and wait for its key if that may still arrive.

        Return None if the frame is not needed, or if its key will never arrive.

        :param may_skip: whether a reader starts after the events that predate its permission, and counts
            them. Once it has started, it stops at such events, so that nothing is lost if its access is
            revoked and restored
        :param payloads: False reads only the metadata, whatever the permission
        :param wants_events: whether the reader returns more than the latest values, which a permission
            includes however old they are
        :raises GrantDenied: if this node does not have the permission, or received it after the frame's key
            was replaced
        :raises FrameRejected: if the frame is invalid, or its writer was not authorized
        """
        route = frame.route
        self._trust.require(action, route)
        header = Header.parse(frame.data)
        payloads &= action is not Action.META_READ
        if not is_for_reader(header, payloads=payloads):
            # A damaged length must not make a frame look like one without a payload.
            header.check_length(frame.data, header.payload_len)
            return None
        if is_from_voter(header):
            voter = await self._writers.voter(route.addr, header.sender_tag)
            if header.flags & Flags.ENC:
                raise FrameRejected("flags", "the report of a voter is never encrypted")
            return self._sealing.opener.open_stored(route.addr, frame.data, voter, "none", payloads=payloads)
        sender = await self._writers.authorized(
            route.addr, header.sender_tag, header.incarnation, frame.entry.stream_offset
        )
        secrecy = await self.accepted_secrecy(route, header)
        try:
            opened = self._sealing.opener.open_stored(
                route.addr, frame.data, sender, secrecy, payloads=payloads
            )
        except KeyMissing:
            opened = None
        if opened is None or self._withholds(route, header, payloads, wants_events):
            if deduplicator.has(route, header):
                return None
            result = await self._open_later(route, route.addr, frame.data, sender, payloads, wants_events)
            if isinstance(result, str):
                self._pass(route, header, deduplicator, result, may_skip)
                return None
            opened = result
        deduplicator.offset.first_keys.setdefault(route.address, header.key_epochs)
        return opened

    def _withholds(self, route: Route[Any], header: Header, payloads: bool, wants_events: bool) -> bool:
        """Return whether a reader must not use the key of a frame, although this node may have it."""
        return wants_events and self.earlier_keys.is_for_values(
            route.address, header.key_epochs, payloads=payloads
        )

    async def accepted_secrecy(self, route: Route[Any], header: Header) -> Secrecy:
        """Return the weakest secrecy that a stored frame may have.

        Its writer may have known a rule that this node has not received yet. Before plaintext is rejected for
        that reason, a voter has to confirm the policy.
        """
        if header.flags & Flags.ENC:
            return "sealed"
        policy = self._trust.policy
        confirmations = policy.confirmations
        while (
            not self._trust.secrecy.allows(route)
            and header.policy_epoch > policy.record.policy_epoch
            and policy.confirmations == confirmations
        ):
            self._policy_sync.request_keys()
            await asyncio.sleep(KEY_POLL_S)
        return self._trust.secrecy.of_stored(route, header)

    @property
    def revision(self) -> tuple[int, int]:
        """A value that changes with the policy and with the keys of this node."""
        return self._trust.book.policy.epoch, self._sealing.keyring.revision

    def accepts_all(self, route: Route[Any], action: Action, header: Header) -> bool:
        """Return whether this node may read a route, and the sender of a frame may still write it."""
        is_entitled = self._writers.is_entitled(route.addr, header.sender_tag, header.incarnation)
        return is_entitled and self._trust.allows(action, route)

    def keys_of_writer(self, route: Route[Any], opened: Opened) -> WriterKeys:
        """See `Opener.keys_of_writer`."""
        return self._sealing.opener.keys_of_writer(
            route.addr, opened.header, opened.sender, payloads=opened.payload is not None
        )

    def _pass(
        self, route: Route[Any], header: Header, deduplicator: Deduplicator, why: _NoKey, may_skip: bool
    ) -> None:
        """Count the events of a frame without a key. It raises the errors of `open`."""
        if header.schema_id == PROGRESS_SCHEMA:
            return
        if why == "before_permission":
            refusal = self.earlier_keys.refusal(route, header)
            first_key = deduplicator.offset.first_keys.get(route.address)
            if not may_skip or (first_key is not None and first_key <= header.key_epochs):
                raise refusal
            if not deduplicator.unreadable:
                _log.warning("a reader skips some stored events at its start: %s", refusal)
        is_shredded = self._sealing.keyring.is_shredded(route.addr, unpack_vector(header.key_epochs))
        deduplicator.add_unreadable(route, header, is_forged=why == "gone" and not is_shredded)

    async def open_bound(
        self, route: Route[Any], address: Address, frame: bytes, writer: Identity, *, payloads: bool = True
    ) -> Opened | None:
        """Open a frame that `BatchSealer.seal` created for an address.

        Wait for its key, and return None if that is gone.

        :raises GrantDenied: the same as for `open`
        :raises FrameRejected: if it is not valid
        """
        secrecy = await self.accepted_secrecy(route, Header.parse(frame))
        with contextlib.suppress(KeyMissing):
            return self._sealing.opener.open_stored(address, frame, writer, secrecy, payloads=payloads)
        result = await self._open_later(route, address, frame, writer, payloads)
        if result == "before_permission":
            raise self.earlier_keys.refusal(route, Header.parse(frame))
        return None if isinstance(result, str) else result

    async def _open_later(
        self,
        route: Route[Any],
        address: Address,
        frame: bytes,
        sender: Identity,
        payloads: bool,
        wants_events: bool = False,
    ) -> Opened | _NoKey:
        """Fetch the key of an earlier epoch, or wait for that of a later one.

        The leader of the voters knows whether a later epoch exists, so an invented one causes no waiting.
        """
        header = Header.parse(frame)
        subject = f"key for {id(frame)}"
        what = f"a reader of {route.text} waits for the key of events that {sender.name} has stored"
        report = partial(self._problems.report, subject, what, fix="check that this node reaches the voters")
        timer = asyncio.get_running_loop().call_later(PROBLEM_S, report)
        try:
            while True:
                # A forged response says nothing about the frame.
                with contextlib.suppress(FrameRejected, *TRANSIENT):
                    result = await self.earlier_keys.fetch(
                        route, header.key_epochs, payloads=payloads, wants_events=wants_events
                    )
                    if result == "gone" or result == "before_permission":
                        return result
                    if await self.earlier_keys.is_invented(route, header.key_epochs):
                        return "gone"
                if not self._withholds(route, header, payloads, wants_events):
                    with contextlib.suppress(KeyMissing):
                        return self._sealing.opener.open_stored(
                            address, frame, sender, "sealed", payloads=payloads
                        )
                self._policy_sync.request_keys()
                await asyncio.sleep(KEY_POLL_S)
        finally:
            timer.cancel()
            self._problems.clear(subject)
