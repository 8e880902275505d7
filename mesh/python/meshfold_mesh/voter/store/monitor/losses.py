"""Reports what the store has lost to `status` and to writers, and lets an administrator accept the loss."""

from collections.abc import Callable
from typing import Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import StoreUnavailable, WiringError
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.problem import ROUTES_LISTED_MAX, Problem, ProblemKind
from meshfold_mesh.protocol.purge import PurgeResponse
from meshfold_mesh.protocol.stored_rows import StoredRowsQuery, StoredRowsResponse
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_mesh.voter.store.monitor.streams import StoreStreams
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
        self, catalog: StoreCatalog, streams: StoreStreams, usage: Callable[[str], RouteUsage]
    ) -> None:
        self._catalog = catalog
        self._streams = streams
        self._usage = usage

    async def problems(self) -> list[Problem]:
        """Return a problem for each route that lacks events. Beyond a limit, routes are only counted."""
        if not (damaged := [head.alias for head in self._catalog.heads() if head.losses]):
            return []
        await all_of(self._streams.named(alias).monitor.wait_until_counted() for alias in damaged)
        addresses = [address for address in self._addresses(None) if self._usage(address).lost_events]
        problems = list(map(self._problem, addresses[:ROUTES_LISTED_MAX]))
        if (more := len(addresses) - ROUTES_LISTED_MAX) > 0:
            text = f"the store has lost events of {more} more routes"
            fix = (
                "start their producers and keep them running until this problem clears,"
                " or accept all losses with `meshfold route accept-loss`"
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
            f" if that is not possible, accept the loss with `meshfold route accept-loss {route}`",
        )

    async def require_counted(self, pattern: str) -> None:
        """Check the streams of a pattern, and raise `StoreUnavailable` unless their losses are known soon."""
        for own in self._streams.in_use(pattern):
            await own.monitor.check()
            if not await own.monitor.wait_until_counted():
                raise _still_counting()

    async def rows(self, sender: Identity, query: StoredRowsQuery) -> StoredRowsResponse:
        """Handle `durable_rows`."""
        address = Address.parse(query.route).text
        monitor = self._streams.of(address).monitor
        ledger = await monitor.ledger()
        outbox = sender.tag, int.from_bytes(query.outbox)
        if not query.is_refill:
            head = ledger.head
            usage = ledger.usage(address) if address in ledger.routes else RouteUsage(head.generation)
            stored = usage.stored.of(*outbox)
            return StoredRowsResponse(
                head.generation, True, head.has_lost_end, stored, [], usage.messages.floor_seq
            )
        if not await monitor.wait_until_counted():
            return StoredRowsResponse(ledger.head.generation, False, ledger.head.has_lost_end)
        async with monitor.checked(address) as ledger:
            head = ledger.head
            if not ledger.has_counted.is_set() or address not in ledger.routes:
                raise _still_counting()
            usage = ledger.usage(address)
            ranges = usage.stored.of(*outbox), usage.recorded.missing_rows(*outbox)
            # The writer relies on these rows, so any later leader must notice their loss.
            await ledger.save_usage(address)
        return StoredRowsResponse(head.generation, True, head.has_lost_end, *ranges)

    async def accept(self, route: Address | None) -> PurgeResponse:
        """Stop reporting the events that a route, its matches or all routes lack now. This removes nothing.

        :raises WiringError: if no durable route matches
        :raises StoreUnavailable: if the voters have not counted the stream yet
        """
        pattern = ">" if route is None else route.pattern
        await self._catalog.lead()
        await self.require_counted(pattern)
        if not (addresses := self._addresses(route)) and route is not None:
            raise WiringError(f"{route.short} is not a durable route", item=route.short)
        events = 0
        for own in self._streams.in_use(pattern):
            async with own.monitor.checked(None) as ledger:
                if not ledger.has_counted.is_set():
                    raise _still_counting()
                events += await ledger.accept_losses([text for text in addresses if text in ledger.routes])
        return PurgeResponse("all routes" if route is None else route.short, events, 0)
