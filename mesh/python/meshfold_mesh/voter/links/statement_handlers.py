"""Verifies the route statements of other sites, and records them under the addresses of their mirrors.

A statement changes only the records of its own mirror. It never submits a command to a consumer.
"""

import asyncio
from collections.abc import Callable

from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.model.address import Address
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.durable.entry import EntryHeader, is_statement
from meshfold_mesh.member.budgets import Budgets
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.protocol.limits import SITE_STATEMENTS
from meshfold_mesh.protocol.retirements import VOTERS_GROUP
from meshfold_mesh.protocol.route_statements import (
    ROUTE_STATEMENT,
    RecordStatement,
    RouteStatement,
    StatementResponse,
    statement_group,
)
from meshfold_mesh.protocol.site_names import account_of, mirror_of
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.state.link_registry import LinkRegistry
from meshfold_mesh.voter.store import StoreHandlers
from meshfold_security import Header, Identity
from meshfold_security.stamps import Stamp
from meshfold_security.voucher import Voucher

__all__ = ("StatementHandlers",)


class StatementHandlers:
    """Serves `site_statement` on the leading voter.

    :param checked: see `SiteHandlers.checked`
    """

    def __init__(
        self,
        *,
        clock: HybridClock,
        sealing: Sealing,
        budgets: Budgets,
        control: Control,
        store: StoreHandlers,
        checked: Callable[[bytes, Address], Voucher],
    ) -> None:
        self._clock = clock
        self._sealing = sealing
        self._budget = budgets.create(SITE_STATEMENTS)
        self._registry = LinkRegistry(control.log)
        self._store = store
        self._checked = checked
        self._recording = asyncio.Lock()

    async def record(self, sender: Identity, query: RecordStatement) -> StatementResponse:
        """Handle `site_statement`.

        :raises WouldBlock: if the site sends too many
        :raises TooLarge: if its supersessions exceed its share
        """
        mirror = Address.parse(query.mirror)
        if mirror.site is None or mirror.placeholders:
            raise WiringError(f"{mirror.short} is not a route of another site", item=mirror.short)
        self._budget.charge(account_of(mirror.text, sender.name))
        try:
            statement, hlc = self._verified(query, mirror)
        except FrameRejected as error:
            return StatementResponse(error.reason)
        async with self._recording:
            await self._store.record_statement(mirror, statement, hlc)
        return StatementResponse()

    def _verified(self, query: RecordStatement, mirror: Address) -> tuple[RouteStatement, Stamp]:
        """Return the statement and its timestamp."""
        voucher = self._checked(query.voucher, mirror)
        if voucher.address.site is not None or mirror_of(voucher.address, mirror.variant).addr != mirror:
            raise FrameRejected("route", "the voucher is about another route")
        if not voucher.groups.keys() >= {VOTERS_GROUP, statement_group(query.frame)}:
            raise FrameRejected("role", "no voter of that site has signed the statement")
        removed_ns = self._registry.removed_ns(voucher.mesh, voucher.issuer)
        if removed_ns is not None and removed_ns < self._clock.now_ms() * 10**6:
            raise FrameRejected("revoked", "a removed voter has vouched for the statement")
        if not is_statement(Header.parse(query.frame)):
            raise FrameRejected("kind", "the frame is not a route statement")
        opened = self._sealing.opener.open_stored(
            voucher.address, query.frame, voucher.producer, "none", payloads=False, key_of=_no_key
        )
        return ROUTE_STATEMENT.decode_untrusted(EntryHeader.unwrap(opened.meta)[1]), opened.header.hlc


def _no_key(*_: object) -> tuple[bytes, bytes]:
    raise FrameRejected("flags", "a route statement is never encrypted")
