"""Identities, grants, keys and encrypted frames.

Functions take and return bytes, and raise a typed error for invalid input. Nothing here uses the network.
"""

from meshfold_core.errors import ClockSkew as ClockSkew
from meshfold_core.errors import FrameRejected as FrameRejected
from meshfold_core.errors import GrantDenied as GrantDenied
from meshfold_core.errors import GrantExpired as GrantExpired
from meshfold_core.errors import GrantRevoked as GrantRevoked
from meshfold_core.errors import KeyMissing as KeyMissing
from meshfold_core.errors import SecurityError as SecurityError
from meshfold_security import Capability, Caveat, CaveatKind, covers, matches
from meshfold_security import Grant as Grant

__all__ = ("Capability", "Caveat", "CaveatKind", "covers", "matches")
