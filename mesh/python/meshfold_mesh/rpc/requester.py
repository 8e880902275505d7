"""Sends queries and write requests to single nodes, and opens their answers.

The first request to a node is a signed box, which also sets up a secure channel. Later ones use the channel
(`meshfold_security.channel`).

A box is fresh if its stamp is close to the recipient's clock. Where the clocks differ too much, the recipient
answers with a nonce, and the query is sent again with it. An answer is bound to its query.

A recipient that replaced its wrapping key cannot open a message to the old one. It answers with the record of
the new key (WR1), unsealed, and the query is sent again. Heartbeats announce the new key, too, but a node
that was away has not heard it.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import Any, Final
from weakref import WeakKeyDictionary

from msgspec import Raw, structs

from meshfold_core.errors import FrameRejected, TransportTimeout
from meshfold_core.model.registry import FrameKind
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.introduced import IdentityEnvelope
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import Call, RequestT, ResponseT
from meshfold_mesh.protocol.records import Query, ResponseMessage, Write, decode, embed, encode
from meshfold_mesh.rpc.response_checks import check_response
from meshfold_security import Header, Identity
from meshfold_security.channel import Channel, KeyShare, Party
from meshfold_security.channel_table import RESET, open_reset
from meshfold_security.wrap_record import WRAP_MAGIC

__all__ = ("Requester", "reply_subject")

#: How often one request is sealed: to newer wrapping keys, and with newer nonces.
ATTEMPTS_MAX: Final = 8
#: Nodes whose last nonce is kept.
NONCES_MAX: Final = 1024
#: While a request for a channel is this young, other requests to the same node ask for none.
OFFER_MS: Final = 1_000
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
        #: when the unanswered requests for channels were sent, by tag
        self._offered_ms: dict[bytes, int] = {}
        #: the grants with which the last frequent request on a channel succeeded
        self._shown: WeakKeyDictionary[Channel, list[bytes]] = WeakKeyDictionary()
        #: when the last answer on a channel arrived
        self._answered_ms: WeakKeyDictionary[Channel, int] = WeakKeyDictionary()

    @property
    def delay_s(self) -> float:
        """See `NatsTransport.delay_s`."""
        return self._connection.transport.delay_s

    async def ask(
        self,
        recipient: Identity,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float | None = None,
        *,
        as_voter: bool = False,
    ) -> ResponseT:
        """Send a request to a node, once, and return its answer. Raises as `send`.

        The answer contains only what the recipient may know (`response_checks`).

        :param timeout_s: default: that of the call
        :param as_voter: use the subject on which the node answers only while it is a voter,
            and which every login allows
        """
        query = Query(call.name, embed(request), [grant.raw for grant in self._me.grants.values()])
        subjects = self._connection.subjects
        tag = recipient.tag
        subject = subjects.voter_queries(tag) if as_voter else subjects.node("q", tag)
        timeout_s = call.timeout_s if timeout_s is None else timeout_s
        document = await self.send(recipient, query, subject, timeout_s, is_frequent=call.is_frequent)
        return check_response(call.decode_response(document, recipient.name), recipient, self._trust.book)

    async def send(
        self,
        recipient: Identity,
        record: Query | Write,
        subject: str,
        timeout_s: float,
        *,
        is_frequent: bool = True,
    ) -> Raw:
        """Send a request to a node and return the document of its answer.

        :param is_frequent: see `Call.is_frequent`; write requests are
        :raises TransportTimeout: if it does not answer in time
        :raises MeshfoldError: the error that it answered with, as the same class, with its fields and its fix
        :raises FrameRejected: if the answer is not authentic, or invalid
        """
        answer = None
        now_ms = self._me.clock.mono_ms()
        channel = self._sealing.channels.to(recipient.tag, now_ms)
        incarnation = self._trust.directory.incarnation(recipient.tag)
        try:
            if channel is not None and incarnation in (channel.incarnation, None):
                answer = await self._on_channel(
                    channel, recipient, record, subject, timeout_s, now_ms, is_frequent
                )
            if answer is None:
                end = (
                    asyncio.get_running_loop().time() + timeout_s - (self._me.clock.mono_ms() - now_ms) / 1000
                )
                answer = await self._offering(recipient, record, subject, end)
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
        is_frequent: bool,
    ) -> ResponseMessage | None:
        """Send a request on a channel.

        Return None if the recipient does not know the channel, and has done nothing.
        """
        sealing = self._sealing
        grants = record.grants
        shown = is_frequent and self._shown.get(channel) == grants
        body = encode(structs.replace(record, grants=[] if shown else grants, wrap=self._me.wrap_record))
        request = channel.seal_request(_KINDS[type(record)], body, subject, sent_ms)
        try:
            data = (await self._connection.transport.request(subject, request, timeout_s=timeout_s)).data
        except TransportTimeout:
            # A channel with answers in the meantime is only slow.
            # Boxes are larger, and would delay everything further.
            if self._answered_ms.get(channel, sent_ms) <= sent_ms:
                sealing.channels.drop_outgoing(channel)
            raise
        if data.startswith(RESET):
            unused_ms = open_reset(data, request, recipient.node_pub)
            sealing.channels.drop_outgoing(channel)
            if unused_ms > self._me.clock.mono_ms() - sent_ms:
                return None
            raise TransportTimeout(
                f"{recipient.name} restarted while a request was under way; it may have been executed before",
                subject=subject,
            )
        sealing.opener.starts.check(channel.peer, channel.incarnation, None, 0, sent_ms)
        answer = decode(channel.open_response(data, request), ResponseMessage)
        self._answered_ms[channel] = self._me.clock.mono_ms()
        if answer.error is not None:
            self._shown.pop(channel, None)
        elif not shown and is_frequent:
            self._shown[channel] = grants
        return answer

    async def _offering(
        self, recipient: Identity, record: Query | Write, subject: str, end: float
    ) -> ResponseMessage:
        """Send a request in a box. It asks for a channel, unless another one has just done so."""
        now_ms = self._me.clock.mono_ms()
        offered_ms = self._offered_ms.get(recipient.tag)
        if offered_ms is not None and now_ms - offered_ms < OFFER_MS:
            return await self._in_box(recipient, record, subject, end, None)
        self._offered_ms[recipient.tag] = now_ms
        try:
            return await self._in_box(recipient, record, subject, end, KeyShare(now_ms))
        finally:
            self._offered_ms.pop(recipient.tag, None)

    async def _in_box(
        self, recipient: Identity, record: Query | Write, subject: str, end: float, share: KeyShare | None
    ) -> ResponseMessage:
        public = b"" if share is None else share.public
        for _ in range(ATTEMPTS_MAX):
            nonce = self._nonces.get(recipient.tag, b"")
            body = encode(structs.replace(record, nonce=nonce, wrap=self._me.wrap_record, share=public))
            request = self._sealing.seal_message(_KINDS[type(record)], recipient, body, subject)
            message = await self._connection.transport.request(
                subject, request, timeout_s=max(0.0, end - asyncio.get_running_loop().time())
            )
            reply = IdentityEnvelope.parse(message.data)
            # In both cases below the recipient has done nothing yet.
            if reply.sealed.startswith(WRAP_MAGIC):
                self._take_wrap(reply, recipient)
                continue
            answer = self._open_answer(message.data, recipient, request, share)
            if not answer.nonce:
                return answer
            self._nonces[recipient.tag] = answer.nonce
            if len(self._nonces) > NONCES_MAX:
                self._nonces.popitem(last=False)
        raise FrameRejected("replay", f"{recipient.name} takes no question of ours for a fresh one")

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
        self, data: bytes, expected: Identity, request: bytes, share: KeyShare | None
    ) -> ResponseMessage:
        subject = reply_subject(Header.parse(IdentityEnvelope.parse(request).sealed))
        opened = self._sealing.open_message(data, subject)
        if opened.sender.tag != expected.tag:
            raise FrameRejected("role", "another node answered")
        answer = decode(opened.body, ResponseMessage)
        if share is not None and answer.share and not answer.nonce:
            me = self._me
            header = opened.header
            asker = Party(me.identity.node_pub, me.graph.incarnation, share.public)
            answerer = Party(opened.sender.node_pub, header.incarnation, answer.share)
            self._sealing.channels.add_outgoing(
                share.agree(me.context.cluster, header.suite, asker, answerer)
            )
        return answer


def reply_subject(request: Header) -> str:
    """The name that the answer to a request is bound to. No other request of any node has it."""
    return f"answer.{request.sender_tag.hex()}.{request.incarnation.hex()}.{request.frame_ctr}"


def _unanswered(
    recipient: Identity, record: Query | Write, timeout_s: float, fields: dict[str, Any]
) -> TransportTimeout:
    """A timeout that names the node and the request, which the transport does not know."""
    request = f"`{record.command}`" if isinstance(record, Query) else "a write request"
    if fields.get("no_responders"):
        return TransportTimeout(f"{recipient.name} is not connected, or not ready for {request}", **fields)
    return TransportTimeout(
        f"{recipient.name} did not answer {request} within {round(timeout_s, 2):g} s", **fields
    )
