"""Carries the voters' Raft messages over the broker, in frames of kind CONSENSUS.

Each message is encrypted for one voter and bound to its subject. The voters therefore share no key that would
have to exist before the log does, or be replaced when a voter leaves.

Invariants: only frames from voters are decrypted. Messages may be lost, duplicated or delayed, so the queue
is bounded and drops the oldest. Every lost or rejected message is counted with its reason. The age of a box
is not checked, because Raft's terms and indexes reveal stale messages; each frame is accepted only once.
"""

import asyncio
from collections import Counter, deque
from typing import Final, NamedTuple

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import FrameRejected, MeshfoldError, TransportClosed
from meshfold_core.model.registry import FrameKind
from meshfold_core.ports.transport import Message
from meshfold_core.record_codec import with_level, without_level
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.introduced import IdentityEnvelope
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.voter.raft.channels import RaftChannels
from meshfold_security import Identity
from meshfold_security.channel import REQUEST
from meshfold_security.frame import SENDER_TAG, Header

__all__ = ("RaftTransport", "raft_id")

#: The maximum messages that wait to be encrypted and sent.
WAITING_MAX: Final = 256
#: After this time without a message from the leader, the server is probed for whether the leader is still
#: connected. Heartbeats arrive every 50 ms.
PROBE_S: Final = 0.075
#: The response to a message on an unknown channel, usually after a restart.
NO_CHANNEL: Final = b"\0no channel"


def raft_id(tag: bytes) -> int:
    """The number of a voter in its Raft group: its 8-byte tag."""
    return int.from_bytes(tag, "big")


class _Outgoing(NamedTuple):
    to: Identity
    data: bytes


class RaftTransport:
    """The transport of one voter. Implements `meshfold_consensus.RaftTransport`."""

    def __init__(
        self,
        *,
        group: str,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        refusals: Refusals,
        scope: Scope,
        requester: Requester,
    ) -> None:
        self._channels = RaftChannels(me.clock, trust.known_voters, sealing, scope, requester)
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        self._refusals = refusals
        self._group = group
        #: when the leader was last heard, by the clock of the event loop
        self._heard_s = 0.0
        self._waiting: deque[_Outgoing] = deque()
        self._wake = asyncio.Event()
        self._log: RaftLog | None = None
        self._scope = scope
        #: messages that could not be sent, by reason
        self.lost = Counter[str]()

    def _peer(self, number: int) -> Identity | None:
        """The other voter or learner with this number."""
        tag = number.to_bytes(8, "big")
        replica = self._trust.known_voters.replicas.get(tag)
        return (
            None
            if replica is None or self._me.is_ours(replica) or self._trust.is_retired(replica)
            else replica
        )

    def send(self, to: int, data: bytes) -> None:
        """Send a message soon. It may be lost."""
        peer = self._peer(to)
        if peer is None:
            self.lost["member"] += 1
            return
        if len(self._waiting) >= WAITING_MAX:
            self._waiting.popleft()
            self.lost["overflow_oldest"] += 1
        self._waiting.append(_Outgoing(peer, data))
        self._wake.set()

    async def listen(self, log: RaftLog) -> None:
        """Exchange messages for the log until the scope closes. Messages still queued then are lost.

        :raises TransportClosed: if the transport was closed
        """
        self._log = log
        subject = self._connection.subjects.raft(self._group, self._me.identity.tag)
        subscription = await self._connection.transport.subscribe(subject, self._on_message)
        self._scope.when("sending", self._wake, self._send_waiting)
        self._scope.spawn("watching the leader", self._watch_leader(log))
        self._scope.defer(subscription.close)

    async def _watch_leader(self, log: RaftLog) -> None:
        """Replace a disconnected leader without waiting for the election timeout."""
        loop = self._scope.loop
        while True:
            await log.wait_for_peers()
            left_s = self._heard_s + PROBE_S - loop.time()
            await asyncio.sleep(left_s if left_s > 0 else PROBE_S)
            leader = log.leader
            heard_s = self._heard_s
            peer = self._peer(leader) if leader is not None and loop.time() - heard_s >= PROBE_S else None
            if peer is not None and await self._is_gone(peer) and self._heard_s == heard_s:
                await log.replace_leader()

    async def _is_gone(self, voter: Identity) -> bool:
        """Whether the server says that nobody subscribes to a voter's messages.

        A voter ignores the empty request.
        """
        try:
            await self._connection.transport.request(
                self._connection.subjects.raft(self._group, voter.tag), b"", timeout_s=PROBE_S
            )
        except MeshfoldError as error:
            return bool(error.fields.get("no_responders"))
        return False

    async def _send_waiting(self) -> None:
        while self._waiting:
            message = self._waiting.popleft()
            subject = self._connection.subjects.raft(self._group, message.to.tag)
            try:
                frame = self._channels.seal(message.to, with_level(message.data), subject)
                await self._connection.transport.publish(subject, frame)
            except TransportClosed:
                self.lost["closed"] += 1
            except MeshfoldError as error:
                self.lost[error.code] += 1

    def _on_message(self, message: Message) -> None:
        refusals = self._refusals
        log = self._log
        if log is None or (message.reply and not message.data):
            return
        try:
            voter = self._sender_of(message.data)
            body = self._open(voter, message)
        except FrameRejected as error:
            refusals.reject(error.reason, message.subject)
            return
        if body is None:
            self.lost["unknown_channel"] += 1
            # In a box, because the other voter may not know our channel either.
            self._channels.forget(voter)
            self.send(raft_id(voter.tag), NO_CHANNEL)
        elif body == NO_CHANNEL:
            self._channels.forget(voter)
        else:
            refused = log.receive(body, raft_id(voter.tag))
            if raft_id(voter.tag) == log.leader:
                self._heard_s = self._scope.loop.time()
            if refused is not None:
                refusals.reject(refused, message.subject)

    def _open(self, voter: Identity, message: Message) -> bytes | None:
        if message.data.startswith(REQUEST):
            body = self._channels.open(voter, message)
            return None if body is None else without_level(body)
        opened = self._sealing.open_message(message.data, message.subject)
        if opened.sender.tag != voter.tag:
            raise FrameRejected("member", "a frame with the identity of another node")
        self._channels.forget(voter, unless=opened.header.incarnation)
        return without_level(opened.body)

    def _sender_of(self, data: bytes) -> Identity:
        """Return the voter that a message names as its sender. Other senders are rejected before decryption.

        :raises FrameRejected: with reason `kind` or `member`, or as `Header.parse`
        """
        if data.startswith(REQUEST):
            tag = data[SENDER_TAG]
        elif (header := Header.parse(IdentityEnvelope.parse(data).sealed)).kind is FrameKind.CONSENSUS:
            tag = header.sender_tag
        else:
            raise FrameRejected("kind", header.kind.name)
        if (voter := self._peer(raft_id(tag))) is None:
            raise FrameRejected("member", f"{tag.hex()} is not another voter")
        return voter
