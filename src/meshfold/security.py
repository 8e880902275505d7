"""Capabilities and caveats, the building blocks of a grant.

A `Capability` allows a set of actions on the addresses that match a pattern, and a `Caveat` restricts it
further. Use `matches` and `covers` to compare capabilities the way a node does when it authorizes a request.
Nothing in this module uses the network.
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
