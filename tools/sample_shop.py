"""A shop in trouble, which joins the sample plant for a while."""

import contextlib
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field
from typing import Any

import meshfold as mf
from meshfold_core.ports.connectors import Setup
from meshfold_mesh.node.local_mesh import LocalMesh


@dataclass
class Order:
    """What a customer has bought."""

    customer: str
    currency: str
    cents: int


orders = mf.route("shop/sales/orders", Order, retention="7d")


@dataclass
class Billing:
    """The rates that the handler knows, and the orders that it has booked."""

    rates: dict[str, float] = field(default_factory=lambda: {"EUR": 1.0})
    booked: list[tuple[str, float]] = field(default_factory=list[tuple[str, float]])

    def in_euros(self, order: Order) -> float:
        """Return the amount of an order. Raises KeyError for an unknown currency."""
        return order.cents * self.rates[order.currency] / 100


class Ledger:
    """A sink whose database is down."""

    async def open(self, setup: Setup) -> bytes | None:
        """Fail."""
        raise ConnectionRefusedError("the database does not answer on port 5432")

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        """Never called."""

    async def close(self) -> None:
        """There is nothing to close."""


@contextlib.asynccontextmanager
async def running_shop(mesh: LocalMesh, currencies: Sequence[str]) -> AsyncGenerator[Billing]:
    """Run a shop with an order in each currency, and a node whose handler knows only euros and whose sink
    cannot connect.
    """
    billing = Billing()
    async with mesh.node("shop") as shop, mesh.node("billing") as office:

        @office.on(orders, retry=mf.Retry(1))
        async def book(order: Order) -> None:
            billing.booked.append((order.currency, billing.in_euros(order)))

        office.sink("ledger", Ledger(), of=orders)
        for number, currency in enumerate(currencies):
            await shop.publish(
                orders, Order(f"customer-{number}", currency, 1250 * (number + 1)), until="broker"
            )
        yield billing
