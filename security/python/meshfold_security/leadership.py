"""Proofs of leadership: a voter's signature that a node won an election.

Nodes verify the proof before they accept a fencing token. The proof names the leader, so no other node can
use it. The layouts, with sizes in bytes:

    proof:       tag of the voter 8 | signature 64
    signed data: "MF1 leader" NUL cluster 16 | tag of the leader 8 | number u64 | election name
"""

import struct
from collections.abc import Iterable
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_security.identity import Identity
from meshfold_security.keys import NodeKeys, verify

__all__ = ("check_leadership", "sign_leadership")

DOMAIN: Final = b"MF1 leader"


def _signed_bytes(cluster: bytes, leader: bytes, election: str, number: int) -> bytes:
    return cluster + leader + struct.pack(">Q", number) + election.encode()


def sign_leadership(keys: NodeKeys, cluster: bytes, leader: bytes, election: str, number: int) -> bytes:
    """Sign, as a voter, that the node with the tag `leader` has the token `number` of an election."""
    return keys.tag + keys.sign(DOMAIN, _signed_bytes(cluster, leader, election, number))


def check_leadership(
    proof: bytes, voters: Iterable[Identity], leader: bytes, election: str, number: int
) -> None:
    """Check that one of the voters signed the proof for this node and this token.

    :raises FrameRejected: with reason `fence` if no voter did
    """
    voter = next((voter for voter in voters if voter.tag == proof[:8]), None)
    if voter is not None and number < 2**64:
        try:
            verify(voter.node_pub, DOMAIN, _signed_bytes(voter.cluster, leader, election, number), proof[8:])
            return
        except FrameRejected:
            pass
    raise FrameRejected("fence", f"no voter has given the token {election}:{number} to this node")
