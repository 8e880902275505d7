"""Receives encrypted requests, decrypts them, dispatches them and sends the responses.

A request that is not authentic or exceeds a limit is counted, and gets no response. Every other request gets
a response, which is an `ErrorRecord` for an error. A response is sent only to the sender's inbox, because
this node may publish on subjects that the sender may not.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import (
    FrameRejected,
    GrantDenied,
    GrantRevoked,
    MeshfoldError,
    TooLarge,
    TransportClosed,
    WiringError,
)
from meshfold_core.logs import get_logger
from meshfold_core.model.registry import FrameKind
from meshfold_core.ports.transport import PART_SUFFIX, Message
from meshfold_core.record_codec import RUNNING_LEVEL_MIN, split_level
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.introduced import IdentityEnvelope, introduce
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.limits import OPEN_REQUESTS, REQUEST_BYTES
from meshfold_mesh.protocol.records import Query, ResponseMessage, Write, decode, encode
from meshfold_mesh.protocol.writes import WRITE_OUTCOME, WriteOutcome
from meshfold_mesh.rpc.request_work import RequestWork, work_of
from meshfold_mesh.rpc.requester import reply_subject
from meshfold_security import Identity
from meshfold_security.channel import REQUEST
from meshfold_security.frame import ADDRESS_TAG, SENDER_TAG
from meshfold_security.open import RESTARTED

__all__ = ("Outcome", "RequestListener", "SendPart")

_log = get_logger("meshfold.mesh")

#: The work units for the signatures of a box and its response, and for rejecting a request.
BOX_WORK: Final = 500
REJECTION_WORK: Final = 200

#: The result of handling a request, either immediate or awaitable.
Outcome = WriteOutcome | Awaitable[WriteOutcome]
#: Sends a part of the response to one request, before its end.
SendPart = Callable[[ResponseMessage], None]
#: Encrypts the response to one request.
_Seal = Callable[[ResponseMessage], bytes]


class RequestListener[Request: Query | Write]:
    """Receives the requests of one kind."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        refusals: Refusals,
        scope: Scope,
        kind: FrameKind,
        record: type[Request],
        work: Callable[[Identity, Request, SendPart], Outcome | Awaitable[ResponseMessage]],
        is_exempt: Callable[[Request], bool] = lambda request: False,
    ) -> None:
        """Decode messages of `kind` as `record`, and respond to each with the result of `work`.

        :param scope: when it closes, no more requests are accepted, and those in progress are cancelled
        :param is_exempt: returns whether a request does not count as open, because `work` has its own budget
        """
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        self._refusals = refusals
        self._kind = kind
        self._record = record
        self._work = work
        self._is_exempt = is_exempt
        self._open = me.budgets.create(OPEN_REQUESTS)
        self._request_work = RequestWork(me, trust)
        self._scope = scope

    def take(self, message: Message) -> None:
        """Decrypt a message, and start handling it."""
        if self._scope.closing:
            return
        try:
            # Check the limits before the more expensive signature check, which detects a forged sender.
            claimed = _header(message.data)[SENDER_TAG]
            self._check_limits(claimed)
            self._check_inbox(claimed, message.reply)
            if message.data.startswith(REQUEST):
                self._take_from_channel(claimed, message)
            else:
                self._take_from_box(message)
        except FrameRejected as error:
            me = self._me
            self._refusals.reject(error.reason, message.subject)
            if error.reason == "unwrap" and me.wrap_record:
                # The sender has used our replaced wrapping key, so it gets the record of the newer one.
                self._send(message.reply, introduce(me.identity, me.wrap_record))

    def take_if_ours(self, message: Message) -> None:
        """Like `take`, for a subject that other nodes also subscribe to. Messages to them are ignored."""
        try:
            ours = _header(message.data)[ADDRESS_TAG] == self._me.identity.tag
        except FrameRejected as error:
            self._refusals.reject(error.reason, message.subject)
            return
        if ours:
            self.take(message)

    def _take_from_channel(self, claimed: bytes, message: Message) -> None:
        sealing = self._sealing
        data = message.data
        now_ms = self._me.clock.mono_ms()
        channel = sealing.channels.of(data)
        if channel is None:
            if not message.reply:
                raise FrameRejected("tag", "a request on an unknown channel")
            self._send(message.reply, sealing.channels.reset(self._me.keys, data, now_ms))
            return
        sender = self._trust.directory.lookup(channel.peer)
        if sender is None or claimed != channel.peer:
            raise FrameRejected("member", "a request on the channel of another node")
        sealing.opener.starts.check(channel.peer, channel.incarnation, None, 0, now_ms)
        body = channel.open_request(self._kind, data, message.subject, now_ms)
        try:
            request = self._decode(sender, body)
        except FrameRejected:
            self._request_work.add(sender, REJECTION_WORK + work_of(body))
            raise
        self._begin(
            sender,
            request,
            message,
            lambda answer: channel.seal_response(encode(answer, self._me.format_level), data),
        )

    def _take_from_box(self, message: Message) -> None:
        sealing = self._sealing
        handshake = b""
        opened = sealing.open_message(message.data, message.subject)
        if opened.header.kind != self._kind:
            raise FrameRejected("kind", f"not a {self._record.__name__.lower()}")
        request = self._decode(opened.sender, opened.body)

        def seal(answer: ResponseMessage) -> bytes:
            body = encode(structs.replace(answer, handshake=handshake), self._me.format_level)
            return sealing.seal_message(FrameKind.ANSWER, opened.sender, body, reply_subject(opened.header))

        if opened.stale and not sealing.nonce.proves(request.nonce, self._me.clock.mono_ms()):
            # After an unclean stop, every sender must provide this proof, so its request does not count as
            # rejected.
            if opened.stale != RESTARTED:
                self._refusals.reject(opened.stale, message.subject)
            self._reply(
                ResponseMessage(nonce=sealing.nonce.current(self._me.clock.mono_ms())), message.reply, seal
            )
            return
        self._request_work.add(opened.sender, BOX_WORK)
        if request.handshake:
            handshake = sealing.accept_channel(opened, request.handshake)
        self._begin(opened.sender, request, message, seal)

    def _decode(self, sender: Identity, body: bytes) -> Request:
        try:
            request = decode(body, self._record)
        except FrameRejected:
            if split_level(body)[0] < RUNNING_LEVEL_MIN:
                self._trust.directory.heard_level_3(sender.tag)
            raise
        if request.wrap:
            # This node may not know the sender's newest wrapping key, and the sender could not decrypt a
            # response for an older one.
            self._trust.directory.take_wrap(sender.tag, request.wrap)
        return request

    def _check_limits(self, sender: bytes) -> None:
        """Check that one more request from this sender may be handled.

        :raises FrameRejected: with reason `limit` if not
        """
        name = self._trust.directory.name_of(sender)
        if not self._open.allows(name, self._open.used(name) + 1) or self._request_work.is_flooding(name):
            raise FrameRejected("limit", f"{name} is over its budget")

    def _check_inbox(self, sender: bytes, reply: str) -> None:
        """Check that `reply` is empty or a subject in the sender's inbox.

        :raises FrameRejected: with reason `address` if not
        """
        if reply and not reply.startswith(f"{self._connection.subjects.inbox(sender)}."):
            raise FrameRejected("address", "the reply subject is outside the sender's inbox")

    def _begin(self, sender: Identity, request: Request, message: Message, seal: _Seal) -> None:
        """Handle a request. A task is created only if the request has to wait."""
        reply = message.reply
        load = 1 + len(message.data) // REQUEST_BYTES
        if request.grants:
            self._trust.add_grants(sender, request.grants)
            if not all(self._trust.book.has(sender.tag, raw) for raw in request.grants):
                seal = _asking_for_grants(seal)
        try:
            self._check_member(sender)
            outcome = self._work(
                sender, request, partial(self._reply, reply=reply and reply + PART_SUFFIX, seal=seal)
            )
        except Exception as error:  # noqa: BLE001 - a request must not affect anything else
            self._reply(self.refusal(sender, error, load), reply, seal)
            return
        if isinstance(outcome, WriteOutcome):
            self._reply(self._answer(outcome), reply, seal)
            return

        open_load = 0 if self._is_exempt(request) else load

        async def finish() -> None:
            try:
                answer = self._answer(await outcome)
            except Exception as error:  # noqa: BLE001 - as above
                answer = self.refusal(sender, error, load)
            finally:
                self._open.release(sender.name, open_load)
            self._reply(answer, reply, seal)

        self._open.add(sender.name, open_load)
        self._scope.isolate("answering a request", finish())

    def _answer(self, outcome: WriteOutcome | ResponseMessage) -> ResponseMessage:
        return (
            outcome
            if isinstance(outcome, ResponseMessage)
            else ResponseMessage(WRITE_OUTCOME.encode(outcome))
        )

    def refusal(self, sender: Identity, error: Exception, load: int = 1) -> ResponseMessage:
        """Charge for a rejected request, count it, and return the response."""
        self._request_work.add(sender, load * REJECTION_WORK)
        refusals = self._refusals
        if isinstance(error, GrantDenied):
            refusals.denied_by_us(error)
        if isinstance(error, MeshfoldError):
            return ResponseMessage.refusing(error)
        # Usually, a field of the request has the wrong type.
        refusals.reject("format", f"a request of {sender.name}")
        _log.debug("a request of %s could not be handled", sender.name, exc_info=error)
        # The exception's message may contain data that the sender must not read.
        return ResponseMessage.refusing(FrameRejected("format", type(error).__name__))

    def _check_member(self, sender: Identity) -> None:
        """Check that the sender was not retired.

        :raises GrantRevoked: if it was
        """
        if self._trust.is_retired(sender):
            raise GrantRevoked(
                f"{sender.name} was retired, so no node answers it",
                fix="move its folder away, and join again with a token",
                principal=sender.name,
                action="",
                route="",
            )

    def _reply(self, answer: ResponseMessage, reply: str, seal: _Seal) -> None:
        try:
            self._send(reply, seal(answer))
        except TooLarge as error:
            self._send(reply, seal(ResponseMessage.refusing(error)))

    def _send(self, reply: str, data: bytes) -> None:
        try:
            if reply:
                self._connection.transport.send(reply, data)
        except WiringError:
            self._refusals.reject("address", "a reply subject")
        except TransportClosed:
            _log.debug("a response was not sent, because the node is closing")


def _asking_for_grants(seal: _Seal) -> _Seal:
    return lambda answer: seal(structs.replace(answer, lacks_grants=True))


def _header(data: bytes) -> bytes:
    """Return a request starting at its header.

    The recipient and sender tags are at the same offsets in boxes and on channels.
    """
    return data if data.startswith(REQUEST) else IdentityEnvelope.parse(data).sealed
