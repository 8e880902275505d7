"""Keeps a node's voter list current and saved on disk.

Voters publish the list when it changes. A node requests it whenever it connects, and when the voters that it
knows do not respond. These messages are signed but not encrypted, because a node may not know any of the
current voters.
"""

import asyncio
import hashlib
from typing import Final

from meshfold_core.budget import Budget, Limit
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import FrameRejected, GrantDenied, WouldBlock
from meshfold_core.ports.transport import Message, Subscribed, TransportEvent
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.enrolment.voter_state import VOTER_LIST_FILE, VoterState
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode

__all__ = ("VoterListSync",)

#: The shortest time between two requests of this node.
ASK_MS: Final = 500
#: The rate limit for responses to one node.
RESPONSES: Final = Limit("voter_lists", "voter lists", 32, per_s=4)


class VoterListSync:
    """Receives the voter list at one node. At a voter it also sends it."""

    def __init__(
        self,
        me: ThisNode,
        known_voters: KnownVoters,
        connection: BrokerConnection,
        refusals: Refusals,
        scope: Scope,
    ) -> None:
        self._scope = scope
        self._me = me
        self._connection = connection
        self._refusals = refusals
        self._known = known_voters
        self._asked_ms = -ASK_MS
        self.subscribed = False
        self._answers = Budget(RESPONSES, me.clock.mono_ns)
        self._saving = asyncio.Lock()
        self._saved: VoterState | None = None
        self._changed = asyncio.Event()
        self._known.on_change(self._changed.set)

    async def start(self) -> None:
        """Subscribe, and request the list.

        With a login from a version that had no voter lists, this waits for the next login.
        """
        await self.subscribe()
        self._scope.when("saving", self._changed, self.save, problem="the voter list cannot be saved")
        # Let a write in progress finish.
        self._scope.defer(self._saving.acquire)
        self._connection.transport.on_event(self._on_transport_event)

    async def subscribe(self) -> None:
        """Receive the list from now on, and request it. Idempotent."""
        try:
            for tag in () if self.subscribed else (None, self._me.identity.tag):
                await self._connection.transport.subscribe(
                    self._connection.subjects.voter_list(tag), self._on_list
                )
        except GrantDenied:
            return
        self.subscribed = True
        self.ask()

    def _on_transport_event(self, event: TransportEvent) -> None:
        if event.kind == "connected":
            self._scope.isolate("subscribing", self.subscribe())

    def _digest(self) -> bytes:
        return hashlib.sha256(self._known.state().encode()).digest()

    def ask(self) -> None:
        """Request the list, at most once per `ASK_MS`. Only voters with a different list respond."""
        now_ms = self._me.clock.mono_ms()
        if self.subscribed and now_ms - self._asked_ms >= ASK_MS:
            self._asked_ms = now_ms
            subject = self._connection.subjects.voter_list_wanted(self._me.identity.tag)
            self._scope.isolate("asking", self._connection.transport.publish(subject, self._digest()))

    def _on_list(self, message: Message) -> None:
        try:
            self._known.take(VoterState.decode(message.data))
        except FrameRejected as error:
            self._refusals.reject(error.reason, message.subject)

    async def serve(self) -> Subscribed:
        """Respond to the requests of other nodes until the subscription is closed."""
        return await self._connection.transport.subscribe(
            self._connection.subjects.voter_list_wanted(None), self._on_request
        )

    def _on_request(self, message: Message) -> None:
        if message.data == self._digest():
            return
        try:
            tag = bytes.fromhex(message.subject[-16:])
            self._answers.charge(tag.hex())
        except WouldBlock:
            self._refusals.reject("limit", message.subject)
        except ValueError:
            self._refusals.reject("address", message.subject)
        else:
            self._scope.isolate("answering", self.publish(tag))

    async def publish(self, to: bytes | None = None) -> None:
        """Send the list to the node with a tag, or to all."""
        await self._connection.transport.publish(
            self._connection.subjects.voter_list(to), self._known.state().encode()
        )

    async def save(self) -> None:
        """Write what is known. It is on disk on return, unless this node keeps no state there.

        :raises OSError: if it cannot be written
        """
        async with self._saving:
            files = self._me.store.restart_state
            state = self._known.state()
            if files.writer is not None and state != self._saved:
                await asyncio.to_thread(write_private, files.folder / VOTER_LIST_FILE, state.encode())
                self._saved = state
