"""Warns about routes whose size limit removes events before their retention time has passed."""

import asyncio
import math
from collections.abc import Iterator
from typing import Final

from meshfold_core.model.address import Address
from meshfold_core.model.problems import Problems
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.protocol.store import Retention
from meshfold_mesh.voter.store.ledger import Ledger
from meshfold_mesh.voter.store.store_catalog import is_compacted
from meshfold_mesh.voter.store.streams import StoreStreams

__all__ = ("check_retention",)

CHECK_S: Final = 10.0
#: The routes that get a warning of their own. The others are counted.
WARNINGS_MAX: Final = 8
#: The recommended size limit has this margin.
HEADROOM: Final = 1.2


async def check_retention(clock: HybridClock, problems: Problems, streams: StoreStreams) -> None:
    """Keep the warnings up to date while this voter leads, until cancelled."""
    reported = set[str]()
    while True:
        await asyncio.sleep(CHECK_S)
        warnings = list(_warnings(streams.ledgers, clock.now_ms() * 10**6))
        for subject, text, fix in warnings:
            problems.report(subject, text, fix=fix, severity="warning")
        current = {subject for subject, _, _ in warnings}
        for subject in reported - current:
            problems.clear(subject)
        reported = current


def _warnings(ledgers: list[Ledger], now_ns: int) -> Iterator[tuple[str, str, str]]:
    shortened = sorted(
        (held_s, address, record.retention)
        for ledger in ledgers
        for address in ledger.shortened
        if (record := ledger.routes.get(address)) is not None
        and (held_s := ledger.usage(address).messages.shortened_to_s(record.retention, now_ns)) is not None
        and not is_compacted(address, record)
    )
    for held_s, address, retention in shortened[:WARNINGS_MAX]:
        route = Address.parse(address).short
        text = (
            f"{route} holds only the last {duration_text(int(held_s * 1000))}, because it has reached its"
            f" size limit (it is retained {retention.text})"
        )
        yield f"retention of {route}", text, _fix(route, retention, held_s)
    if (more := len(shortened) - WARNINGS_MAX) > 0:
        text = f"{more} more routes hold less than their retention time"
        yield "retention", text, "raise `retention_bytes` where they are declared"


def _fix(route: str, retention: Retention, held_s: float) -> str:
    size = "SIZE"
    if retention.age_s is not None:
        size = f"{math.ceil(HEADROOM * retention.size_bytes * retention.age_s / max(1, held_s) / 2**20)}MiB"
    return f"run `meshfold route retention {route} --bytes {size}`, or accept a shorter time with --for"
