"""Proof of possession: a node proves that it has the private key for the grant that it presents.

The proof is a signature over the following fields, with sizes in bytes:

    "MG1 pop" NUL cluster 16 | verifier_pub 32 | subject_pub 32 | verb (length byte, UTF-8)
    | SHA-256 of the request | challenge 16 | incarnation 8

A proof is valid for one request to one verifier. It cannot be replayed, because the verifier creates the
challenge and accepts it only once.
"""

import hashlib
import os
from collections import OrderedDict
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_security.capacity import MESH_MEMBERS_MAX
from meshfold_security.keys import NodeKeys, verify

__all__ = ("Challenges", "prove_possession")

DOMAIN: Final = b"MG1 pop"
CHALLENGE_BYTES: Final = 16
#: How many challenges can be open, in total and for one node.
CHALLENGES_MAX: Final = MESH_MEMBERS_MAX
CHALLENGES_EACH_MAX: Final = 8
#: How long a challenge stays valid.
LIFE_MS: Final = 30_000


def _signed_bytes(
    cluster: bytes,
    verifier_pub: bytes,
    subject_pub: bytes,
    verb: str,
    request: bytes,
    challenge: bytes,
    incarnation: bytes,
) -> bytes:
    name = verb.encode()
    digest = hashlib.sha256(request).digest()
    return cluster + verifier_pub + subject_pub + bytes([len(name)]) + name + digest + challenge + incarnation


def prove_possession(
    keys: NodeKeys,
    *,
    cluster: bytes,
    verifier_pub: bytes,
    verb: str,
    request: bytes,
    challenge: bytes,
    incarnation: bytes,
) -> bytes:
    """Sign a proof for one request.

    :param verifier_pub: the public key of the node that receives the request
    :param verb: the name of the request
    :param request: the bytes of the request
    :param challenge: the challenge from the verifier
    :param incarnation: the incarnation of this process
    """
    signed_data = _signed_bytes(cluster, verifier_pub, keys.node_pub, verb, request, challenge, incarnation)
    return keys.sign(DOMAIN, signed_data)


class Challenges:
    """The open challenges of a verifier.

    Their number is limited; the oldest ones of a node are dropped first.
    """

    def __init__(self, cluster: bytes, verifier_pub: bytes) -> None:
        self._cluster = cluster
        self._verifier_pub = verifier_pub
        self._open: OrderedDict[bytes, tuple[bytes, int]] = OrderedDict()

    def issue(self, subject_pub: bytes, now_ms: int) -> bytes:
        """Create a challenge for one node."""
        own = [challenge for challenge, (subject, _) in self._open.items() if subject == subject_pub]
        if len(own) >= CHALLENGES_EACH_MAX:
            del self._open[own[0]]
        challenge = os.urandom(CHALLENGE_BYTES)
        self._open[challenge] = subject_pub, now_ms
        if len(self._open) > CHALLENGES_MAX:
            self._open.popitem(last=False)
        return challenge

    def check(
        self,
        proof: bytes,
        *,
        subject_pub: bytes,
        verb: str,
        request: bytes,
        challenge: bytes,
        incarnation: bytes,
        now_ms: int,
    ) -> None:
        """Check a proof. Its challenge cannot be used again, whatever the result is.

        :raises FrameRejected: with reason `pop` if the challenge is unknown, belongs to another node, was
            used before or is too old, or if the signature is invalid
        """
        subject, at_ms = self._open.pop(challenge, (b"", 0))
        if subject != subject_pub or now_ms - at_ms > LIFE_MS:
            raise FrameRejected("pop", "the challenge is unknown, was used before, or has expired")
        signed_data = _signed_bytes(
            self._cluster, self._verifier_pub, subject_pub, verb, request, challenge, incarnation
        )
        try:
            verify(subject_pub, DOMAIN, signed_data, proof)
        except FrameRejected:
            raise FrameRejected("pop", "the signature of the proof is not valid") from None
