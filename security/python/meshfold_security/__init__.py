"""Identities, grants, key management and frame encryption.

This module exports the names that the other Meshfold packages import. The public API is `meshfold.security`.
"""

from meshfold_core.errors import (
    ClockSkew,
    FrameRejected,
    GrantDenied,
    GrantExpired,
    GrantRevoked,
    KeyMissing,
    SecurityError,
)
from meshfold_security.authority import Authority
from meshfold_security.capability import Capability, covers, matches
from meshfold_security.caveat import Caveat, CaveatKind
from meshfold_security.epochs import Epochs, KeyRotation
from meshfold_security.frame import Header
from meshfold_security.freshness import CLOCK_MS_MAX, FreshnessNonce
from meshfold_security.grant import AT_ONCE, Grant, Link
from meshfold_security.grant_rate_limiter import GrantRateLimiter
from meshfold_security.grant_store import GrantStore, Policy
from meshfold_security.identity import Identity
from meshfold_security.incarnations import IncarnationRegistry, StartRecord
from meshfold_security.issuer import Issuer, IssuerCertificate, Trust
from meshfold_security.key_store import KeyStore
from meshfold_security.key_tree import KeyTree
from meshfold_security.keyring import Keyring
from meshfold_security.keys import NodeKeys, check_ed25519_public, check_x25519_public, tag_of, verify
from meshfold_security.open import OpenedControl, Opener
from meshfold_security.opened import Opened
from meshfold_security.policy_record import PolicyRecord, voters_hash
from meshfold_security.policy_tracker import PolicyTracker
from meshfold_security.proof_of_possession import Challenges, prove_possession
from meshfold_security.replay import ReplayGuard
from meshfold_security.seal import EventFrame, Sealer
from meshfold_security.secret_encryption import seal_secret, unseal_secret
from meshfold_security.wrap_record import WrapRecord

__all__ = (
    "AT_ONCE",
    "CLOCK_MS_MAX",
    "Authority",
    "Capability",
    "Caveat",
    "CaveatKind",
    "Challenges",
    "ClockSkew",
    "Epochs",
    "EventFrame",
    "FrameRejected",
    "FreshnessNonce",
    "Grant",
    "GrantDenied",
    "GrantExpired",
    "GrantRateLimiter",
    "GrantRevoked",
    "GrantStore",
    "Header",
    "Identity",
    "IncarnationRegistry",
    "Issuer",
    "IssuerCertificate",
    "KeyMissing",
    "KeyRotation",
    "KeyStore",
    "KeyTree",
    "Keyring",
    "Link",
    "NodeKeys",
    "Opened",
    "OpenedControl",
    "Opener",
    "Policy",
    "PolicyRecord",
    "PolicyTracker",
    "ReplayGuard",
    "Sealer",
    "SecurityError",
    "StartRecord",
    "Trust",
    "WrapRecord",
    "check_ed25519_public",
    "check_x25519_public",
    "covers",
    "matches",
    "prove_possession",
    "seal_secret",
    "tag_of",
    "unseal_secret",
    "verify",
    "voters_hash",
)
