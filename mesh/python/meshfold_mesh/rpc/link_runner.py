"""Finds the node that runs the links.

Calls, write requests and payload fetches for other sites go through that node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from meshfold_core.errors import TransportTimeout
from meshfold_mesh.protocol.elections import ELECTION_CURRENT, GroupName
from meshfold_mesh.protocol.site_names import LINK_PREFIX, LINKS_ELECTION
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold_security import Identity

__all__ = ("LinkRunner",)

#: The seconds for which the voters' response is cached, and the timeout for a new one.
KNOWN_S: Final = 2.0
ASK_S: Final = 1.0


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

    async def find(self) -> Identity:
        """Return the node that runs the links, or the last known one while the voters are unavailable.

        :raises TransportTimeout: if there is none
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
            what = "no node runs the links to other sites"
            raise TransportTimeout(what, fix="start `meshfold link run`", subject="links", may_have_run=False)
        return self._known
