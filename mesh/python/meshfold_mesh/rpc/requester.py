"""Sends queries and write requests to individual nodes, and decrypts their responses.

The first request to a node is a signed box, which also sets up a secure channel. Later requests use that
channel (`meshfold_security.channel`).

A box is fresh if its timestamp is close to the recipient's clock. If the clocks differ too much, the
recipient responds with a nonce, and the query is sent again with that nonce. A response is bound to its
query.

A recipient that has replaced its wrapping key cannot decrypt a message for the old key. It responds with the
unencrypted record of the new key (WR1), and the query is sent again. Heartbeats also announce the new key,
but a node that was offline has missed them.
"""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeAlias
from weakref import WeakKeyDictionary

from msgspec import structs

from meshfold_core.errors import FrameRejected, MeshfoldError, TransportTimeout
from meshfold_core.model.registry import FrameKind
from meshfold_core.ports.transport import Message
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.introduced import IdentityEnvelope
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.records import Query, ResponseMessage, Write, decode, encode
from meshfold_mesh.rpc.response_checks import check_response
from meshfold_security import Header, Identity
from meshfold_security.channel import Channel
from meshfold_security.channel_handshake import ChannelOffer
from meshfold_security.channel_table import RESET, open_reset
from meshfold_security.wrap_record import WRAP_MAGIC

__all__ = ("Requester", "reply_subject")

#: The maximum times that one request is encrypted again, for newer wrapping keys or with newer nonces.
ATTEMPTS_MAX: Final = 8
#: Nodes whose last nonce is kept.
NONCES_MAX: Final = 1024
#: For this long after a channel was requested, other requests to the same node do not request another.
OFFER_MS: Final = 1_000
#: Takes the document of a part of a response.
_OnPart: TypeAlias = Callable[[bytes], None] | None
_KINDS: Final = {Query: FrameKind.QUERY, Write: FrameKind.WRITE}


class Requester:
    """Sends the requests of one node."""

    def __init__(
        self, me: ThisNode, trust: MeshTrust, sealing: Sealing, connection: BrokerConnection
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        #: the last nonce of each node that needed one, by tag
        self._nonces: OrderedDict[bytes, bytes] = OrderedDict()
        #: when each pending channel request was sent, by tag
        self._offered_ms: dict[bytes, int] = {}
        #: the grants that the recipient has accepted on a channel
        self._shown: WeakKeyDictionary[Channel, list[bytes]] = WeakKeyDictionary()
        #: when the last response on a channel arrived
        self._answered_ms: WeakKeyDictionary[Channel, int] = WeakKeyDictionary()

    @property
    def delay_s(self) -> float:
        """See `NatsTransport.delay_s`."""
        return self._connection.transport.delay_s

    @property
    def reconnects(self) -> int:
        """The number of times that the connection to the broker was re-established."""
        return self._connection.transport.counters().get("reconnects", 0)

    async def ask[RequestT, ResponseT](
        self,
        recipient: Identity,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float | None = None,
        *,
        as_voter: bool = False,
        on_part: Callable[[ResponseT], None] | None = None,
    ) -> ResponseT:
        """Send a request to a node once, and return its response. Raises the same errors as `send`.

        The response is filtered to what the recipient is authorised to know (`response_checks`).

        :param timeout_s: by default, the call's own timeout
        :param as_voter: use the subject that the node serves only while it is a voter, and that every login
            allows
        :param on_part: gets the parts of the response that precede its end; see `ResponseParts`. A part may
            be repeated or lost
        """
        grants = [grant.raw for grant in self._me.grants.values()] if call.needs_grants else []
        query = Query(call.name, call.request_codec.encode(request, self._me.format_level), grants)
        subjects = self._connection.subjects
        tag = recipient.tag
        subject = subjects.voter_queries(tag) if as_voter else subjects.node("q", tag)
        timeout_s = call.timeout_s if timeout_s is None else timeout_s

        def read(document: bytes) -> ResponseT:
            return check_response(call.decode_response(document, recipient.name), recipient, self._trust.book)

        take_part = None if on_part is None else lambda document: on_part(read(document))
        return read(await self.send(recipient, query, subject, timeout_s, take_part))

    async def send(
        self,
        recipient: Identity,
        record: Query | Write,
        subject: str,
        timeout_s: float,
        on_part: _OnPart = None,
    ) -> bytes:
        """Send a request to a node, and return the document in its response.

        :raises TransportTimeout: if the node does not respond in time
        :raises MeshfoldError: the error that the node responded with, with the same class, fields and fix
        :raises FrameRejected: if the response is not authentic or is invalid
        """
        answer = None
        now_ms = self._me.clock.mono_ms()
        channel = self._sealing.channels.to(recipient.tag, now_ms)
        incarnation = self._trust.directory.incarnation(recipient.tag)
        try:
            if channel is not None and incarnation in (channel.incarnation, None):
                answer = await self._on_channel(
                    channel, recipient, record, subject, timeout_s, now_ms, on_part
                )
            if answer is None:
                end = (
                    asyncio.get_running_loop().time() + timeout_s - (self._me.clock.mono_ms() - now_ms) / 1000
                )
                answer = await self._offering(recipient, record, subject, end, on_part)
        except TransportTimeout as error:
            if "timeout_s" not in error.fields:
                raise
            raise _unanswered(recipient, record, timeout_s, error.fields) from None
        if answer.error is not None:
            raise answer.error.to_error()
        if answer.grants:
            self._trust.add_grants(recipient, answer.grants)
        return answer.document

    async def _on_channel(
        self,
        channel: Channel,
        recipient: Identity,
        record: Query | Write,
        subject: str,
        timeout_s: float,
        sent_ms: int,
        on_part: _OnPart,
    ) -> ResponseMessage | None:
        """Send a request on a channel.

        Return None if the recipient does not know the channel, and has done nothing.
        """
        sealing = self._sealing
        grants = record.grants
        shown = self._shown.get(channel) == grants
        body = encode(
            structs.replace(record, grants=[] if shown else grants, wrap=self._me.wrap_record),
            self._me.format_level,
        )
        request = channel.seal_request(_KINDS[type(record)], body, subject, sent_ms)

        def open_response(data: bytes) -> ResponseMessage:
            sealing.opener.starts.check(channel.peer, channel.incarnation, None, 0, sent_ms)
            answer = decode(channel.open_response(data, request), ResponseMessage)
            self._answered_ms[channel] = self._me.clock.mono_ms()
            return answer

        try:
            data = await self._request(subject, request, timeout_s, open_response, on_part)
        except TransportTimeout:
            # A channel that has delivered responses in the meantime is only slow. Boxes are larger, and would
            # add to the delay.
            if self._answered_ms.get(channel, sent_ms) <= sent_ms:
                sealing.channels.drop_outgoing(channel)
            raise
        if data.startswith(RESET):
            unused_ms = open_reset(data, request, recipient.node_pub)
            sealing.channels.drop_outgoing(channel)
            if unused_ms > self._me.clock.mono_ms() - sent_ms:
                return None
            raise TransportTimeout(
                f"{recipient.name} restarted while a request was in flight;"
                " the request may have been executed",
                subject=subject,
            )
        answer = open_response(data)
        self._record_shown(channel, [] if shown else grants, answer)
        return answer

    async def _request(
        self,
        subject: str,
        request: bytes,
        timeout_s: float,
        open_part: Callable[[bytes], ResponseMessage],
        on_part: _OnPart,
    ) -> bytes:
        transport = self._connection.transport
        if on_part is None:
            return (await transport.request(subject, request, timeout_s=timeout_s)).data

        def take_part(message: Message) -> None:
            # A part that is not authentic counts as lost.
            with contextlib.suppress(MeshfoldError):
                on_part(open_part(message.data).document)

        return (await transport.request(subject, request, timeout_s=timeout_s, on_part=take_part)).data

    def _record_shown(self, channel: Channel, grants: list[bytes], answer: ResponseMessage) -> None:
        if answer.error is not None or answer.lacks_grants:
            self._shown.pop(channel, None)
        elif grants:
            self._shown[channel] = grants

    async def _offering(
        self, recipient: Identity, record: Query | Write, subject: str, end: float, on_part: _OnPart
    ) -> ResponseMessage:
        """Send a request in a box, which also requests a channel unless another box has just done so."""
        now_ms = self._me.clock.mono_ms()
        offered_ms = self._offered_ms.get(recipient.tag)
        if offered_ms is not None and now_ms - offered_ms < OFFER_MS:
            return await self._in_box(recipient, record, subject, end, on_part, offers=False)
        self._offered_ms[recipient.tag] = now_ms
        try:
            return await self._in_box(recipient, record, subject, end, on_part, offers=True)
        finally:
            self._offered_ms.pop(recipient.tag, None)

    async def _in_box(
        self,
        recipient: Identity,
        record: Query | Write,
        subject: str,
        end: float,
        on_part: _OnPart,
        *,
        offers: bool,
    ) -> ResponseMessage:
        for _ in range(ATTEMPTS_MAX):
            offer = self._sealing.offer_channel(recipient) if offers else None
            handshake = b"" if offer is None else offer.message
            nonce = self._nonces.get(recipient.tag, b"")
            body = encode(
                structs.replace(record, nonce=nonce, wrap=self._me.wrap_record, handshake=handshake),
                self._me.format_level,
            )
            request = self._sealing.seal_message(_KINDS[type(record)], recipient, body, subject)
            open_part = partial(self._open_answer, expected=recipient, request=request, offer=None, grants=[])
            timeout_s = max(0.0, end - asyncio.get_running_loop().time())
            data = await self._request(subject, request, timeout_s, open_part, on_part)
            reply = IdentityEnvelope.parse(data)
            # In both cases below the recipient has done nothing yet.
            if reply.sealed.startswith(WRAP_MAGIC):
                self._take_wrap(reply, recipient)
                continue
            answer = self._open_answer(data, recipient, request, offer, record.grants)
            if not answer.nonce:
                return answer
            self._nonces[recipient.tag] = answer.nonce
            if len(self._nonces) > NONCES_MAX:
                self._nonces.popitem(last=False)
        raise FrameRejected("replay", f"{recipient.name} accepts none of this node's requests as fresh")

    def _take_wrap(self, reply: IdentityEnvelope, recipient: Identity) -> None:
        directory = self._trust.directory
        tag = directory.admit(reply.identity).tag
        if tag != recipient.tag:
            raise FrameRejected("role", "another node answered")
        before = directory.lookup(tag)
        directory.take_wrap(tag, reply.sealed)
        if directory.lookup(tag) == before:
            raise FrameRejected("unwrap", "it cannot open the message, and announces no newer wrapping key")

    def _open_answer(
        self, data: bytes, expected: Identity, request: bytes, offer: ChannelOffer | None, grants: list[bytes]
    ) -> ResponseMessage:
        subject = reply_subject(Header.parse(IdentityEnvelope.parse(request).sealed))
        opened = self._sealing.open_message(data, subject)
        if opened.sender.tag != expected.tag:
            raise FrameRejected("role", "another node answered")
        answer = decode(opened.body, ResponseMessage)
        if offer is not None and answer.handshake and not answer.nonce:
            channel = offer.finish(answer.handshake, opened.header.incarnation)
            self._sealing.channels.add_outgoing(channel)
            self._record_shown(channel, grants, answer)
        return answer


def reply_subject(request: Header) -> str:
    """Return the unique name that the response to a request is bound to."""
    return f"answer.{request.sender_tag.hex()}.{request.incarnation.hex()}.{request.frame_ctr}"


def _unanswered(
    recipient: Identity, record: Query | Write, timeout_s: float, fields: dict[str, Any]
) -> TransportTimeout:
    """Return a timeout error that names the node and the request, which the transport cannot do."""
    request = f"`{record.command}`" if isinstance(record, Query) else "a write request"
    if fields.get("no_responders"):
        return TransportTimeout(f"{recipient.name} is not connected, or not ready for {request}", **fields)
    return TransportTimeout(
        f"{recipient.name} did not answer {request} within {round(timeout_s, 2):g} s", **fields
    )
