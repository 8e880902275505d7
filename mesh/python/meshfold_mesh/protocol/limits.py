"""The default budgets of members, producers and sites, which `rules.toml` can raise.

Create a budget with `me.budgets.create(LIMIT)`. The party is the name of a node, or `@SITE` for another site.
`docs/concepts/security.md` lists every limit of this module.
"""

from __future__ import annotations

from typing import Final

from meshfold_core.budget import Limit

_MIB: Final = 1024 * 1024

#: The limits that `budgets` can raise in a role and in a link, by name.
ROLE_LIMITS: Final[dict[str, Limit]] = {}
LINK_LIMITS: Final[dict[str, Limit]] = {}


def _of_role(limit: Limit) -> Limit:
    ROLE_LIMITS[limit.name] = limit
    return limit


def _of_link(limit: Limit) -> Limit:
    LINK_LIMITS[limit.name] = limit
    return limit


# A member, at each node.

#: A large call counts once for each `CALL_BYTES` of its request.
OPEN_CALLS: Final = _of_role(Limit("open_calls", "open calls", 2048, total=4096))
CALL_BYTES: Final = 16 * 1024

# A member, at the voters.


# A producer, at each consumer.


# Another site.
