"""Identities, grants, keys and encrypted frames.

Functions take and return bytes, and raise a typed error for invalid input. Nothing here uses the network.

Applications need only the names in `__all__`. The others are for `meshfold.mesh`, and may change in any version.
"""

from meshfold.core.errors import ClockSkew as ClockSkew
from meshfold.core.errors import FrameRejected as FrameRejected
from meshfold.core.errors import GrantDenied as GrantDenied
from meshfold.core.errors import GrantExpired as GrantExpired
from meshfold.core.errors import GrantRevoked as GrantRevoked
from meshfold.core.errors import KeyMissing as KeyMissing
from meshfold.core.errors import SecurityError as SecurityError
from meshfold.security.audit import AuditChain as AuditChain
from meshfold.security.audit import AuditReport as AuditReport
from meshfold.security.audit import read_audit as read_audit
from meshfold.security.authority import Authority as Authority
from meshfold.security.budget import Budgets as Budgets
from meshfold.security.capability import Capability, covers, matches
from meshfold.security.caveat import Caveat, CaveatKind
from meshfold.security.epochs import Epochs as Epochs
from meshfold.security.epochs import Raise as Raise
from meshfold.security.frame import Header as Header
from meshfold.security.freshness import CLOCK_MS_MAX as CLOCK_MS_MAX
from meshfold.security.freshness import FreshnessNonce as FreshnessNonce
from meshfold.security.grant import AT_ONCE as AT_ONCE
from meshfold.security.grant import Grant as Grant
from meshfold.security.grant import Link as Link
from meshfold.security.grant_book import GrantBook as GrantBook
from meshfold.security.grant_book import Policy as Policy
from meshfold.security.identity import Identity as Identity
from meshfold.security.issuer import Issuer as Issuer
from meshfold.security.issuer import IssuerCertificate as IssuerCertificate
from meshfold.security.issuer import Trust as Trust
from meshfold.security.key_store import KeyStore as KeyStore
from meshfold.security.key_tree import KeyTree as KeyTree
from meshfold.security.keyring import Keyring as Keyring
from meshfold.security.keys import NodeKeys as NodeKeys
from meshfold.security.keys import check_ed25519_public as check_ed25519_public
from meshfold.security.keys import check_x25519_public as check_x25519_public
from meshfold.security.keys import tag_of as tag_of
from meshfold.security.keys import verify as verify
from meshfold.security.open import Opened as Opened
from meshfold.security.open import OpenedControl as OpenedControl
from meshfold.security.open import Opener as Opener
from meshfold.security.policy_keeper import PolicyKeeper as PolicyKeeper
from meshfold.security.policy_record import PolicyRecord as PolicyRecord
from meshfold.security.policy_record import voters_hash as voters_hash
from meshfold.security.pop import Challenges as Challenges
from meshfold.security.pop import prove_possession as prove_possession
from meshfold.security.replay import ReplayGuard as ReplayGuard
from meshfold.security.seal import EventFrame as EventFrame
from meshfold.security.seal import Sealer as Sealer
from meshfold.security.sealed import seal_secret as seal_secret
from meshfold.security.sealed import unseal_secret as unseal_secret
from meshfold.security.starts import StartBook as StartBook
from meshfold.security.starts import StartRecord as StartRecord
from meshfold.security.wrap_record import WrapRecord as WrapRecord

__all__ = (
    "Capability",
    "Caveat",
    "CaveatKind",
    "covers",
    "matches",
)
