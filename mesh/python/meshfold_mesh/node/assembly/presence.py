"""Creates the components that keep a node in touch with the other members."""

from typing import NamedTuple

from meshfold_mesh.node.assembly.base import BaseParts
from meshfold_mesh.node.declaration_check import DeclarationCheck
from meshfold_mesh.node.hints import Hints
from meshfold_mesh.presence.contacts import Contacts
from meshfold_mesh.presence.credentials import Credentials
from meshfold_mesh.presence.discovery import Discovery
from meshfold_mesh.presence.heartbeat_receiver import HeartbeatReceiver
from meshfold_mesh.presence.heartbeats import Heartbeats
from meshfold_mesh.presence.key_relay import KeyRelay
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.voter.voter_role import VoterRole

__all__ = ("Presence", "create_presence")


class Presence(NamedTuple):
    """The components that maintain a node's membership and its knowledge of other members."""

    clock_check: ClockCheck
    credentials: Credentials
    contacts: Contacts
    key_relay: KeyRelay
    heartbeats: Heartbeats
    receiver: HeartbeatReceiver
    discovery: Discovery
    hints: Hints
    inputs: DeclarationCheck


def create_presence(base: BaseParts, voter: VoterRole) -> Presence:
    """Create them. They begin to exchange heartbeats once the node has keys and a grant."""
    clock_check = base.clock_check
    me = base.me
    trust = base.trust
    connection = base.connection
    refusals = base.diagnostics.refusals
    responder = base.responder
    voters = base.voter_client
    bridges = base.bridges
    stages = base.stages

    async def take_part() -> None:
        await receiver.start()
        if not me.quiet:
            heartbeats.start()
        discovery.start()

    credentials = Credentials(
        me=me,
        trust=trust,
        keyring=base.sealing.keyring,
        connection=connection,
        problems=base.diagnostics.problems,
        scope=stages.services.child("credentials"),
        responder=responder,
        voter_client=voters,
        policy_sync=base.policy_sync,
        take_part=take_part,
    )
    contacts = Contacts(me, trust, connection.subjects, bridges)
    key_relay = KeyRelay(
        me=me,
        trust=trust,
        refusals=refusals,
        requester=base.requester,
        responder=responder,
        voter_client=voters,
        policy_sync=base.policy_sync,
        contacts=contacts,
    )
    scope = stages.presence.child("heartbeats")
    heartbeats = Heartbeats(
        me=me,
        trust=trust,
        sealer=base.sealing.sealer,
        connection=connection,
        scope=scope,
        responder=responder,
        bridges=bridges,
        contacts=contacts,
        groups=voter.status,
    )
    receiver = HeartbeatReceiver(
        me=me,
        trust=trust,
        opener=base.sealing.opener,
        connection=connection,
        diagnostics=base.diagnostics,
        scope=stages.presence.child("receiver"),
        bridges=bridges,
        clock_check=clock_check,
        heartbeats=heartbeats,
        policy_sync=base.policy_sync,
    )
    scope = stages.live.child("discovery")
    discovery = Discovery(
        me=me,
        trust=trust,
        refusals=refusals,
        scope=scope,
        requester=base.requester,
        voter_client=voters,
        bridges=bridges,
        contacts=contacts,
        heartbeats=heartbeats,
        receiver=receiver,
    )
    hints = Hints(me, trust, stages.handlers.child("hints"), voters, bridges)
    inputs = DeclarationCheck(me, stages.handlers.child("durability"), voters, base.diagnostics.problems)
    return Presence(
        clock_check, credentials, contacts, key_relay, heartbeats, receiver, discovery, hints, inputs
    )
