"""Bills, the usage of each shift and an alarm, from the meters and two tables of PostgreSQL."""

import asyncio
from dataclasses import dataclass
from typing import Any

import meshfold as mf
from meshfold.connectors import Postgres, PostgresSource

DATABASE = "postgresql://plant@127.0.0.1:5433/postgres"
ZONE = "Europe/Berlin"


@dataclass
class Contract:
    customer: str
    tariff: str


@dataclass
class Charge:
    customer: str
    wh: int
    millicents: int


@dataclass
class Bill:
    wh: int
    millicents: int


wh = mf.route("{meter}/power/wh", int, retention="400d")
pings = mf.route("{meter}/power/pings", Any, retention="1d")
contracts = mf.route("billing/tables/contracts", Contract | None, retention="forever", latest=True)
prices = mf.route("billing/tables/prices", int | None, retention="forever", latest=True)
bills = mf.route("billing/results/bills", Bill, retention="3650d")
shifts = mf.route("billing/results/shifts", int, retention="400d")
silent = mf.route("billing/results/silent", bool, retention="400d")


def table(query: str, key: str) -> PostgresSource:
    return PostgresSource(DATABASE, query=query, key_column=key, time_column="valid_from", every="1s")


def charge(reading: tuple[int, Contract], cents_per_kwh: int) -> Charge:
    used, contract = reading
    return Charge(contract.customer, used, used * cents_per_kwh)


async def app(node: mf.Node, stop: asyncio.Event) -> None:
    node.source("contracts", table("SELECT * FROM contracts", "meter"), into=contracts)
    node.source("prices", table("SELECT * FROM prices", "tariff"), into=prices)

    total = {name: mf.sum_(of=mf.field(name)) for name in ("wh", "millicents")}
    (
        node.pipe(wh)
        .lookup_join(contracts, key_by=(mf.device, mf.key))
        .lookup_join(prices, charge, key_by=(mf.value[1]["tariff"], mf.key))
        .key_by(mf.field("customer"), waits_for="writers")
        .calendar_window("1mo", zone=ZONE, aggregate=total, update_every="1s")
        .into(bills, name="bills")
    )
    (
        node.pipe(wh)
        .calendar_window("8h", zone=ZONE, origin="06:00", aggregate=mf.sum_(), update_every="1s")
        .into(shifts, name="shifts")
    )
    node.pipe(pings).silent_after("4s", state=True).into(silent, name="silent")

    for name, route in {"bills": bills, "shifts": shifts, "silent": silent}.items():
        node.sink(f"{name}-rows", Postgres(DATABASE, table=name), of=route)
