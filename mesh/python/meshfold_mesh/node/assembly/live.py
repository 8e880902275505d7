"""Creates the components of live routes and of writes."""

from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.live.declarer import LiveDeclarer
from meshfold_mesh.live.factory import BridgeFactory
from meshfold_mesh.live.missed_frames import MissedFrames
from meshfold_mesh.live.resumption import RouteResumer
from meshfold_mesh.live.retained_client import RetainedClient
from meshfold_mesh.live.retained_server import RetainedServer
from meshfold_mesh.live.sealing_rule import SealingRule
from meshfold_mesh.node.assembly.base import BaseParts
from meshfold_mesh.node.assembly.presence import Presence
from meshfold_mesh.rpc.link_runner import LinkRunner
from meshfold_mesh.rpc.write_client import WriteClient

__all__ = ("create_live_parts",)


def create_live_parts(
    base: BaseParts, presence: Presence, bridge_scope: Scope
) -> tuple[BridgeFactory, WriteClient]:
    """Create them, and return the two that other components call."""
    me = base.me
    trust = base.trust
    connection = base.connection
    requester = base.requester
    responder = base.responder
    bridges = base.bridges
    discovery = presence.discovery
    scope = base.stages.live
    scope.defer(bridges.freeze_uses)
    MissedFrames(
        me=me,
        trust=trust,
        connection=connection,
        scope=scope.child("missed frames"),
        requester=requester,
        responder=responder,
        bridges=bridges,
    )
    RouteResumer(
        me=me,
        directory=trust.directory,
        connection=connection,
        scope=scope,
        requester=requester,
        responder=responder,
        bridges=bridges,
    )
    writes = WriteClient(
        me=me,
        trust=trust,
        connection=connection,
        scope=scope.child("writes"),
        requester=requester,
        write_servers=bridges.write_servers,
        seek_owner=discovery.seek_owner,
        link_runner=LinkRunner(base.voter_client, discovery.find),
    )
    retained = RetainedClient(scope.child("retained values"), requester, trust.directory)
    RetainedServer(me, trust, responder, bridges)
    rule = SealingRule(base.sealing.keyring, base.policy_sync, base.trust.secrecy)
    factory = BridgeFactory(
        me=me,
        trust=trust,
        sealing=base.sealing,
        connection=connection,
        diagnostics=base.diagnostics,
        scope=bridge_scope,
        bridges=bridges,
        policy_sync=base.policy_sync,
        rule=rule,
        retained=retained,
        audience=presence.contacts.audience,
        announcer=discovery,
        declarer=LiveDeclarer(scope.child("declarations"), base.voter_client, base.policy_sync),
    )
    return factory, writes
