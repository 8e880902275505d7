"""`Vouchers`: asks this mesh's voters to write and to open vouchers, and remembers the answers."""

from __future__ import annotations

import asyncio
from functools import lru_cache
from typing import Any, Final, TypeVar

from meshfold.core.errors import FrameRejected
from meshfold.mesh.protocol.call import Call
from meshfold.mesh.protocol.vouchers import SITE_OPEN, SITE_VOUCH, Keys, OpenVoucher, Vouch, Vouched
from meshfold.mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold.mesh.store.proofs import PENDING_S
from meshfold.security.voucher import Voucher

__all__ = ("Vouchers",)

#: Answers that are remembered for one route.
VOUCHERS_MAX: Final = 256


Q = TypeVar("Q", bound=Vouch | OpenVoucher)
T = TypeVar("T", Vouched, Keys)


class Vouchers:
    """The vouchers of one route. Its calls wait for the voters."""

    def __init__(self, voters: VoterClient) -> None:
        self._voters = voters
        self._answers: dict[Vouch | OpenVoucher, Any] = {}
        self.check = lru_cache(VOUCHERS_MAX)(Voucher.check)

    async def write(self, query: Vouch) -> bytes:
        """Return a voucher for the other site of a link.

        :raises FrameRejected: if the producer never owned the route, or the epoch or the voucher is invalid
        :raises GrantDenied: if this node may not carry the route to that site
        :raises WiringError: if the route is shreddable
        """
        return (await self._ask(SITE_VOUCH, query)).voucher

    async def open(self, query: OpenVoucher) -> dict[str, bytes]:
        """Return the keys of a voucher by class.

        :raises FrameRejected: if it is invalid, or not for this mirror
        :raises GrantDenied: if this node may not read the mirror, or is the end of a link
        """
        return (await self._ask(SITE_OPEN, query)).keys

    async def _ask(self, call: Call[Q, T], query: Q) -> T:
        answer: T | None = self._answers.pop(query, None)
        while answer is None:
            try:
                answer = await self._voters.ask(call, query)
            except (*TRANSIENT, FrameRejected):
                # A forged answer says nothing about the voucher.
                await asyncio.sleep(PENDING_S)
        if answer.refused:
            raise FrameRejected(answer.refused, "the voters refuse the voucher")
        self._answers[query] = answer
        if len(self._answers) > VOUCHERS_MAX:
            del self._answers[next(iter(self._answers))]
        return answer
