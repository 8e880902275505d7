"""The owner names under which the mesh stores its internal routes.

A node owns the routes under its name, so no node may have one of these names.
"""

from typing import Final

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.replicas import member_of

__all__ = ("RESERVED_NAMES", "reject_reserved_name")

#: Each name, with what is stored under it.
RESERVED_NAMES: Final = {
    "consumers": "the checkpoints of all consumers",
    "elections": "all elections",
    "invitations": "the marks of the grants of links",
}


def reject_reserved_name(name: str) -> None:
    """Check that a node may have this name.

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
