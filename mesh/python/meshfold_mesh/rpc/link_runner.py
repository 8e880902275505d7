"""Finds the node that runs the links.

Calls, write requests and payload fetches for other sites go through that node.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from meshfold_core.errors import MeshfoldError, TransportTimeout, WiringError
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.elections import ELECTION_CURRENT, GroupName
from meshfold_mesh.protocol.links import LINK_SITES
from meshfold_mesh.protocol.site_names import LINK_PREFIX, LINKS_ELECTION
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold_security import Identity

__all__ = ("LinkRunner", "no_direct_link")

#: The seconds for which the voters' response is cached, and the timeout for a new one.
KNOWN_S: Final = 2.0
ASK_S: Final = 1.0


def no_direct_link(site: str) -> WiringError:
    """Return the error for a request to a site that is not linked with this one."""
    return WiringError(
        f"this site has no direct link to {site}, and calls, write requests and lazy payloads cross only one",
        fix=f"compare the name with `meshfold link ls`, link {site} directly, or use a durable route instead",
        item=site,
    )


class LinkRunner:
    """One node's cached view of which node runs the links.

    :param find: see `Discovery.find`
    """

    def __init__(self, voters: VoterClient, find: Callable[..., Awaitable[Identity | None]]) -> None:
        self._voters = voters
        self._find = find
        self._known: Identity | None = None
        self._until_s = 0.0
        self._asking = asyncio.Lock()

    async def find(self, site: str) -> Identity:
        """Return the node that runs the links, or the last known one while the voters are unavailable.

        :param site: the recipient of the request
        :raises WiringError: if there is no such node, and no link to the site. Otherwise that node checks it
        :raises TransportTimeout: if there is no such node
        """
        loop = asyncio.get_running_loop()
        async with self._asking:
            if self._known is None or loop.time() >= self._until_s:
                try:
                    leader = await self._voters.ask_once(ELECTION_CURRENT, GroupName(LINKS_ELECTION), ASK_S)
                    if leader.id and (self._known is None or self._known.tag.hex() != leader.id):
                        self._known = await self._find(id=leader.id)
                except TRANSIENT:
                    pass
                self._until_s = loop.time() + KNOWN_S
        # In an open mesh every node may lead every election.
        if self._known is None or not self._known.name.startswith(LINK_PREFIX):
            if await self._lacks_link(site):
                raise no_direct_link(site)
            what = "no node runs the links to other sites"
            raise TransportTimeout(what, fix="start `meshfold link run`", subject="links", may_have_run=False)
        return self._known

    async def _lacks_link(self, site: str) -> bool:
        with contextlib.suppress(MeshfoldError):
            linked = await self._voters.ask_once(LINK_SITES, NOTHING, ASK_S)
            return all(row.site != site for row in linked.sites)
        return False
