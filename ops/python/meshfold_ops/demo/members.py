"""`UpMembers`: the nodes that `meshfold up` runs."""

from typing import Final, NamedTuple

from meshfold_core.errors import ConfigError

__all__ = ("OUTSIDER", "WORKERS", "UpMembers", "demo_members", "empty_members")

#: The node of the demo that has no grant.
OUTSIDER: Final = "outsider"
#: The nodes of the tour, which elect one of them as their leader.
WORKERS: Final = ("worker-1", "worker-2")


class UpMembers(NamedTuple):
    """The names of the nodes, and of the voters among them."""

    names: tuple[str, ...]
    voters: tuple[str, ...]
    #: whether the nodes run the demo. Otherwise they are only voters
    is_demo: bool


def demo_members(nodes: int, voters: int | None, *, has_workers: bool = False) -> UpMembers:
    """Return the nodes of the demo.

    By default there are three voters, or one if there are only two nodes. The hub becomes a voter first, and
    the edge last.

    :raises ConfigError: if more voters are wanted than there are members
    """
    count = voters if voters is not None else (3 if nodes >= 3 else 1)
    if count > nodes:
        raise ConfigError(
            f"{count} voters of {nodes} nodes",
            fix=f"add --nodes {count}, or use fewer voters",
            item="--voters",
        )
    readers = [f"node-{number}" for number in range(3, nodes + 1)]
    names = ("hub", "edge", *readers, *(WORKERS if has_workers else ()), OUTSIDER)
    return UpMembers(names, ("hub", *readers, "edge")[:count], is_demo=True)


def empty_members(voters: int | None) -> UpMembers:
    """Return the voters of an empty mesh; by default one.

    :raises ConfigError: for another number than 1, 3, 5 or 7
    """
    if voters not in (None, 1, 3, 5, 7):
        raise ConfigError(f"a mesh cannot have {voters} voters", fix="use 1, 3, 5 or 7", item="--voters")
    names = ("hub", *(f"hub-{number}" for number in range(2, (voters or 1) + 1)))
    return UpMembers(names, names, is_demo=False)
