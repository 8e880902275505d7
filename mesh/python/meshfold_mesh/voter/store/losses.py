"""Reports the events that the store has lost, and lets an administrator accept their loss."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from meshfold_core.errors import StoreUnavailable, WiringError
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.problem import ROUTES_LISTED_MAX, Problem, ProblemKind
from meshfold_mesh.protocol.purge import PurgeResponse
from meshfold_mesh.voter.store.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.stream_monitor import StreamMonitor
from meshfold_mesh.voter.store.usage import RouteUsage
from meshfold_security import Identity

__all__ = ("StoreLosses",)

#: The writers that a problem names.
NAMED_MAX: Final = 5


def _still_counting() -> StoreUnavailable:
    return StoreUnavailable(
        "the voters are still counting the store, so they do not know yet what it has lost",
        fix="try again later",
        path="jetstream",
        because="unsure",
    )


class StoreLosses:
    """The lost events of all routes, on the leading voter.

    :param usage: returns what the route with an address has in the stream
    """

    def __init__(
        self, catalog: StoreCatalog, monitor: StreamMonitor, usage: Callable[[str], RouteUsage]
    ) -> None:
        self._catalog = catalog
        self._monitor = monitor
        self._usage = usage

    async def problems(self) -> list[Problem]:
        """Return a problem for each route that lacks events. Beyond a limit, routes are only counted."""
        head = self._catalog.head()
        if head is None or not head.losses:
            return []
        await self._monitor.wait_until_counted()
        addresses = [address for address in self._addresses(None) if self._usage(address).lost_events]
        problems = list(map(self._problem, addresses[:ROUTES_LISTED_MAX]))
        if (more := len(addresses) - ROUTES_LISTED_MAX) > 0:
            text = f"the store has lost events of {more} more routes"
            fix = (
                "start their producers and keep them running until this problem clears,"
                " or accept all losses with `meshfold route purge --lost --yes`"
            )
            problems.append(Problem(ProblemKind.STORE, "", "", text, fix, count=more))
        return problems

    def _addresses(self, route: Address | None) -> list[str]:
        return sorted(self._catalog.index.matching(">" if route is None else route.pattern))

    def _problem(self, address: str) -> Problem:
        route = Address.parse(address).short
        lost = self._usage(address).recorded.lost_events()
        record = self._catalog.route(address)
        what = (
            "the latest values" if record and record.delivery == "latest" else f"{sum(lost.values())} events"
        )
        writers = (self._catalog.writer(address, tag) for tag in list(lost)[:NAMED_MAX])
        names = ", ".join(Identity.parse(writer.identity).name for writer in writers if writer is not None)
        names += f" and {len(lost) - NAMED_MAX} more" if len(lost) > NAMED_MAX else ""
        return Problem(
            ProblemKind.STORE,
            "",
            route,
            f"the store has lost {what} of {route} (written by {names})",
            "start the producers, which refill it from their outboxes,"
            " and keep them running until this problem clears;"
            f" if that is not possible, accept the loss with `meshfold route purge {route} --lost --yes`",
        )

    async def require_counted(self) -> None:
        """Check the stream, and raise `StoreUnavailable` unless its losses are known after a short wait."""
        await self._monitor.check()
        if not await self._monitor.wait_until_counted():
            raise _still_counting()

    async def accept(self, route: Address | None) -> PurgeResponse:
        """Stop reporting the events that a route, its matches or all routes lack now. This removes nothing.

        :raises WiringError: if no durable route matches
        :raises StoreUnavailable: if the voters have not counted the stream yet
        """
        await self.require_counted()
        async with self._monitor.checked(None) as ledger:
            if not ledger.has_counted.is_set():
                raise _still_counting()
            if not (addresses := self._addresses(route)) and route is not None:
                raise WiringError(f"{route.short} is not a durable route", item=route.short)
            events = await ledger.accept_losses(addresses)
        return PurgeResponse("all routes" if route is None else route.short, events, 0)
