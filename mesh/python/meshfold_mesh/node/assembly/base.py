"""The scopes of a node, and the components from which all others are built."""

from typing import NamedTuple

from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_mesh.voter.voter_parts import VoterParts
from meshfold_mesh.voter.voter_role import VoterRole

__all__ = ("BaseParts", "Stages")


class Stages(NamedTuple):
    """The scopes of a node. They close in reverse order."""

    control_log: Scope
    #: keys, policy and audit log on disk
    state: Scope
    connection: Scope
    #: query handlers and heartbeats
    presence: Scope
    #: the voter role, renewals and checks
    services: Scope
    live: Scope
    durable: Scope
    work: Scope
    #: served calls, which outlive the handlers because those may call this node
    calls: Scope
    handlers: Scope
    #: the remaining startup steps after an offline start
    arrival: Scope


class BaseParts(NamedTuple):
    """What the groups of components share. A component receives only those that it uses."""

    me: ThisNode
    trust: MeshTrust
    sealing: Sealing
    connection: BrokerConnection
    diagnostics: Diagnostics
    requester: Requester
    responder: Responder
    voter_client: VoterClient
    policy_sync: PolicySync
    clock_check: ClockCheck
    bridges: Bridges
    stages: Stages

    def create_voter_role(self) -> VoterRole:
        """Return the part of the node that may become a voter."""
        parts = VoterParts(
            self.me,
            self.trust,
            self.sealing,
            self.connection,
            self.diagnostics,
            self.requester,
            self.responder,
            self.voter_client,
            self.policy_sync,
            self.clock_check,
            self.bridges,
        )
        return VoterRole(parts, self.stages.services.child("role"), self.stages.control_log)
