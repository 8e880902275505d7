"""Encrypts Raft messages on the secure channels between voters, without signatures or key exchanges.

A voter uses a channel after its peer has responded to the query `raft_channel`. Until then, messages are
sent in boxes.
"""

import asyncio
import contextlib
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import FrameRejected, MeshfoldError
from meshfold_core.model.registry import FrameKind
from meshfold_core.ports.transport import Message
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.voters import RAFT_CHANNEL
from meshfold_mesh.rpc.requester import Requester
from meshfold_security import Identity
from meshfold_security.channel import Channel
from meshfold_security.channel_table import ROTATE_MS

__all__ = ("RaftChannels",)

#: The backoff in seconds before the same voter is queried again.
PAUSE_S: Final = 1.0


class RaftChannels:
    """The channels on which one voter sends and receives Raft messages."""

    def __init__(
        self,
        clock: HybridClock,
        known_voters: KnownVoters,
        sealing: Sealing,
        scope: Scope,
        requester: Requester,
    ) -> None:
        self._clock = clock
        self._known_voters = known_voters
        self._sealing = sealing
        self._requester = requester
        #: the channel to each voter that has agreed, by tag
        self._agreed: dict[bytes, Channel] = {}
        self._asking: set[bytes] = set()
        self._scope = scope

    def seal(self, voter: Identity, data: bytes, subject: str) -> bytes:
        """Encrypt a message, on a channel if there is one and otherwise in a box."""
        now_ms = self._clock.mono_ms()
        if (channel := self._agreed.get(voter.tag)) is not None and now_ms - channel.begun_ms < ROTATE_MS:
            return channel.seal_request(FrameKind.CONSENSUS, data, subject, now_ms)
        if voter.tag not in self._asking:
            self._asking.add(voter.tag)
            self._scope.isolate("agreeing on a channel", self._agree(voter))
        return self._sealing.seal_message(FrameKind.CONSENSUS, voter, data, subject)

    async def _agree(self, voter: Identity) -> None:
        with contextlib.suppress(MeshfoldError):
            await self._requester.ask(voter, RAFT_CHANNEL, NOTHING, as_voter=True)
            if (channel := self._sealing.channels.to(voter.tag, self._clock.mono_ms())) is not None:
                self._agreed[voter.tag] = channel
        self._agreed = {
            tag: agreed for tag, agreed in self._agreed.items() if tag in self._known_voters.replicas
        }
        await asyncio.sleep(PAUSE_S)
        self._asking.discard(voter.tag)

    def open(self, voter: Identity, message: Message) -> bytes | None:
        """Open a message that a voter sent on a channel. Return None if that channel is not known here.

        :raises FrameRejected: in the same cases as `Channel.open_request`,
            or if the channel is not that of the running voter
        """
        now_ms = self._clock.mono_ms()
        if (channel := self._sealing.channels.of(message.data)) is None:
            return None
        if channel.peer != voter.tag:
            raise FrameRejected("member", "a message on the channel of another node")
        self._sealing.opener.starts.check(channel.peer, channel.incarnation, None, 0, now_ms)
        return channel.open_request(FrameKind.CONSENSUS, message.data, message.subject, now_ms)

    def forget(self, voter: Identity, *, unless: bytes | None = None) -> None:
        """Stop using the channel to a voter, unless it belongs to the incarnation `unless`."""
        if (channel := self._agreed.get(voter.tag)) is not None and channel.incarnation != unless:
            del self._agreed[voter.tag]
