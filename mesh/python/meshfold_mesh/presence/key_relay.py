"""Lets a node that cannot reach the voters fetch new keys through a contact that can.

Without this, the next key rotation would interrupt the routes between the two nodes. The contact need not be
trusted, because the voters sign the policy and encrypt the key packet for its recipient. The contact could
relay an old policy, however, so a relayed policy does not extend the grace period.
"""

import asyncio
import contextlib
import random
from functools import partial
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import FrameRejected, MeshfoldError, NoQuorum
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.presence.contacts import Contacts
from meshfold_mesh.protocol.credentials import KEYS_OF, RELAY_KEYS, KeyDelivery, KeysOf, RelayKeys
from meshfold_mesh.protocol.limits import RELAYED_REQUESTS
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Identity

__all__ = ("KeyRelay",)

#: The maximum contacts that are queried in one attempt.
ASKED_MAX: Final = 3
#: Seconds between two attempts.
PAUSE_S: Final = 1.0


class KeyRelay:
    """Requests a node's keys through its contacts, and relays their requests in turn."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        refusals: Refusals,
        requester: Requester,
        responder: Responder,
        voter_client: VoterClient,
        policy_sync: PolicySync,
        contacts: Contacts,
    ) -> None:
        self._me = me
        self._trust = trust
        self._refusals = refusals
        self._requester = requester
        self._voter_client = voter_client
        self._policy_sync = policy_sync
        self._contacts = contacts
        self._relayed = me.budgets.create(RELAYED_REQUESTS)
        responder.serve(RELAY_KEYS, self.answer)

    def start(self, scope: Scope) -> None:
        """From now on, query contacts whenever keys or the policy are missing and a voter is unreachable."""
        scope.when(
            "asking contacts for keys", self._policy_sync.keys_wanted, partial(self._ask_contacts, scope)
        )

    def _policy_is_late(self) -> bool:
        age_ms = self._trust.policy.age_ms(self._me.clock.mono_ms())
        return age_ms is None or age_ms > self._policy_sync.late_ms

    async def _ask_contacts(self, scope: Scope) -> None:
        voters = [voter.tag for voter in self._trust.voters if not self._me.is_ours(voter)]
        heard = list(filter(self._trust.directory.alive, voters))
        if heard != voters or self._policy_is_late():
            tags = [*sorted(self._contacts.tags()), *heard]
            asked = random.sample(tags, min(len(tags), ASKED_MAX))
            if asked:
                await asyncio.wait(
                    [scope.isolate("taking keys from a contact", self._ask(tag)) for tag in asked]
                )
            await asyncio.sleep(PAUSE_S)

    async def _ask(self, tag: bytes) -> None:
        if (contact := self._trust.directory.lookup(tag)) is None:
            return
        with contextlib.suppress(MeshfoldError):
            self._take(
                await self._requester.ask(contact, RELAY_KEYS, RelayKeys(self._me.wrap_record)), contact
            )

    def _take(self, relayed: KeyDelivery, contact: Identity) -> None:
        try:
            self._trust.known_voters.take(VoterState.decode(relayed.voter_state))
            self._policy_sync.take(relayed.policy, confirms=False)
            self._policy_sync.install(relayed.packet)
        except (FrameRejected, ValueError) as error:
            reason = error.reason if isinstance(error, FrameRejected) else "format"
            self._refusals.reject(reason, f"keys from {contact.name}")

    async def answer(self, sender: Identity, request: RelayKeys) -> KeyDelivery:
        """Handle `relay_keys`: fetch the sender's keys from the voters.

        Raises the same errors as `VoterClient.ask_once`.

        :raises WouldBlock: if the sender has made too many such requests
        """
        self._relayed.charge(sender.name)
        if self._policy_is_late():
            raise NoQuorum(f"{self._me.name} cannot reach the voters either", group=GROUP)
        return await self._voter_client.ask_once(KEYS_OF, KeysOf(sender.raw, request.wrap))
