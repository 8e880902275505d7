"""Requests and opens vouchers through this mesh's voters, and caches the responses."""

import asyncio
import contextlib
import time
from functools import lru_cache
from typing import Any, Final

from meshfold_core.errors import FrameRejected
from meshfold_mesh.durable.client.writers import PENDING_S
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.vouchers import (
    SITE_OPEN,
    SITE_VOUCH,
    OpenVoucher,
    VoucherKeys,
    VouchRequest,
    VouchResponse,
)
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold_security.capacity import MESH_ROUTES_MAX
from meshfold_security.voucher import Voucher

__all__ = ("Vouchers",)

#: Maximum number of cached responses.
VOUCHERS_MAX: Final = MESH_ROUTES_MAX
#: A voucher is checked again for entries that were stored this many nanoseconds after the last response.
ANSWER_NS: Final = 10 * 10**9
#: The timeout of that check, in seconds. If the voters are unavailable, their last response remains valid.
RECHECK_S: Final = 1.0


class Vouchers:
    """The vouchers that a node has seen. Its methods wait for the voters."""

    def __init__(self, voters: VoterClient) -> None:
        self._voters = voters
        self._answers: dict[VouchRequest | OpenVoucher, Any] = {}
        #: when the voters last opened a voucher
        self._asked_ns: dict[VouchRequest | OpenVoucher, int] = {}
        self.check = lru_cache(VOUCHERS_MAX)(Voucher.check)

    async def write(self, query: VouchRequest) -> bytes:
        """Return a voucher for the other site of a link.

        :raises FrameRejected: if the producer never owned the route, or the epoch or the voucher is invalid
        :raises GrantDenied: if this node may not carry the route to that site
        :raises WiringError: if the route is shreddable
        """
        return (await self._query(SITE_VOUCH, query)).voucher

    async def open(self, query: OpenVoucher, entry: StreamOffset) -> VoucherKeys:
        """Return the keys of a voucher, for an entry.

        :raises FrameRejected: if it is invalid or not for this mirror, or its site had revoked it by then
        :raises GrantDenied: if this node may not read the mirror, or is the end of a link
        """
        stored_ns = entry.time_ns
        if stored_ns - self._asked_ns.get(query, stored_ns) > ANSWER_NS:
            with contextlib.suppress(*TRANSIENT, FrameRejected):
                self._answers[query] = await self._voters.ask_once(SITE_OPEN, query, RECHECK_S)
            self._asked_ns[query] = max(stored_ns, time.time_ns())
        answer = await self._query(SITE_OPEN, query)
        self._asked_ns.setdefault(query, max(stored_ns, time.time_ns()))
        if answer.cut_off is not None and answer.cut_off.covers(entry):
            raise FrameRejected("revoked", "the other site had revoked the producer, or removed the voter")
        return answer

    async def _query[Q: VouchRequest | OpenVoucher, T: (VouchResponse, VoucherKeys)](
        self, call: Call[Q, T], query: Q
    ) -> T:
        answer: T | None = self._answers.pop(query, None)
        while answer is None:
            try:
                answer = await self._voters.ask(call, query)
            except (*TRANSIENT, FrameRejected):
                # A forged response says nothing about the voucher.
                await asyncio.sleep(PENDING_S)
        if answer.refused:
            raise FrameRejected(answer.refused, "the voters have rejected the voucher")
        self._answers[query] = answer
        if len(self._answers) > VOUCHERS_MAX:
            oldest = next(iter(self._answers))
            del self._answers[oldest]
            self._asked_ns.pop(oldest, None)
        return answer
