"""How the commits of a changelog are numbered."""

from typing import Final

__all__ = ("LEASE_COMMITS",)

#: The commit numbers of a run start at its token times this constant, so they are higher than those of all
#: earlier runs, including lost ones. A run may have more commits than this: tokens are indexes in the control
#: log, which gets an entry for each mark, and marks are far fewer commits apart. After restores, a token has
#: up to 49 bits, and the product must fit into 63 bits.
LEASE_COMMITS: Final = 1 << 12
