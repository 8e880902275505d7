"""`VoterParts`: what a node hands to its voter."""

from typing import NamedTuple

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

__all__ = ("VoterParts",)


class VoterParts(NamedTuple):
    """The node's components from which its voter is built. Each service receives only those that it uses."""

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
