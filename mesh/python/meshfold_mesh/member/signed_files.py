"""Signs the gateway files of a revision, and verifies them.

A signature covers the mesh, the revision's number, the time, the nodes, the files and the variables. It is
valid if its key had KEY_ADMIN on `>` at that time, and no key in that grant has been revoked since.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Final

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_core.model.registry import Action
from meshfold_mesh.member.authorization import missing_grant
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.gateways import GatewayFiles, SignedFiles
from meshfold_mesh.protocol.rules import ProposedSignature, RulesSignature
from meshfold_security import Grant, GrantStore
from meshfold_security.keys import verify

__all__ = ("sign_files", "verify_files", "with_signatures")

DOMAIN: Final = b"MF1 gateway files"


def _message(cluster: bytes, content: GatewayFiles, signed_ms: int) -> bytes:
    parts = content.revision, signed_ms, content.nodes, content.excluded, content.files, content.variables
    return cluster + hashlib.sha256(msgspec.json.encode(parts)).digest()


def _administers(grant: Grant) -> bool:
    return any(own.actions & Action.KEY_ADMIN and own.pattern == ">" for own in grant.capabilities)


def sign_files(me: ThisNode, book: GrantStore, by_role: Mapping[str, GatewayFiles]) -> ProposedSignature:
    """Sign the files of one revision, of which there must be some.

    :raises GrantDenied: if this node is not an administrator
    """
    grants = filter(_administers, book.grants_of(me.identity.tag))
    if (grant := max(grants, key=lambda own: own.not_after_ms, default=None)) is None:
        raise missing_grant(me.identity, Action.KEY_ADMIN, ">", "apply rules")
    now_ms = me.clock.now_ms()
    signatures = {
        role: me.keys.sign(DOMAIN, _message(me.context.cluster, content, now_ms))
        for role, content in by_role.items()
    }
    return ProposedSignature(next(iter(by_role.values())).revision, now_ms, grant.raw, signatures)


def with_signatures(by_role: Mapping[str, GatewayFiles], signed: RulesSignature) -> dict[str, SignedFiles]:
    """Pair the files of each role with their signature, without verifying it."""
    return {
        role: SignedFiles(content, signed.signed_ms, signed.grant, signed.by_role.get(role, b""))
        for role, content in by_role.items()
    }


def verify_files(book: GrantStore, signed: SignedFiles) -> None:
    """Check that an administrator of this mesh has signed some files.

    :raises FrameRejected: if not
    """
    grant = Grant.parse(signed.grant)
    grant.verify(cluster=book.cluster, roots=book.roots, now_ms=signed.signed_ms)
    if not _administers(grant):
        raise FrameRejected("grant", "the gateway files were not signed by an administrator")
    if any(book.policy.revoked & {link.issuer_pub, link.subject_pub} for link in grant.links):
        raise FrameRejected("grant", "the gateway files were signed with a key that is now revoked")
    verify(
        grant.subject_pub, DOMAIN, _message(book.cluster, signed.content, signed.signed_ms), signed.signature
    )
