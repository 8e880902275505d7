"""The owners under which the mesh keeps its own routes.

A node owns the routes of its name, so no node may have one of these.
"""

from __future__ import annotations

from typing import Final

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.replicas import member_of

__all__ = ("RESERVED_NAMES", "reject_reserved_name")

#: Each with what is kept under it.
RESERVED_NAMES: Final = {
    "consumers": "the checkpoints of all consumers",
    "elections": "all elections",
    "invitations": "the marks of the grants of links",
}


def reject_reserved_name(name: str) -> None:
    """Return if a node may have this name.

    :raises ConfigError: if it is reserved
    """
    if member_of(name) != name:
        raise ConfigError(
            f"a node cannot be named {name!r}, because it would be a replica of {member_of(name)}",
            fix="choose another name",
            item=name,
        )
    if name in RESERVED_NAMES:
        raise ConfigError(
            f"a node cannot be named {name!r}, because it would own {RESERVED_NAMES[name]}",
            fix="choose another name",
            item=name,
        )
