"""Warns about what keeps routes from their retention time: a size limit, or a quota that is nearly full."""

import asyncio
import math
from collections.abc import Iterator
from typing import Final

from meshfold_core.model.address import Address
from meshfold_core.model.problems import Problems
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.protocol.store import Retention
from meshfold_mesh.voter.store.catalog.store_catalog import is_compacted
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.monitor.streams import StoreStreams

__all__ = ("check_retention",)

CHECK_S: Final = 10.0
#: The routes, and the nodes, that get a warning of their own. The others are counted.
WARNINGS_MAX: Final = 8
#: The recommended size limit has this margin.
HEADROOM: Final = 1.2
#: A node gets a warning when it uses this fraction of its quota.
QUOTA_SHARE: Final = 3 / 4


async def check_retention(clock: HybridClock, problems: Problems, streams: StoreStreams) -> None:
    """Keep the warnings up to date while this voter leads, until cancelled."""
    reported = set[str]()
    while True:
        await asyncio.sleep(CHECK_S)
        ledgers = streams.ledgers
        warnings = [*_warnings(ledgers, clock.now_ms() * 10**6), *_quota_warnings(ledgers)]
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


def _quota_warnings(ledgers: list[Ledger]) -> Iterator[tuple[str, str, str]]:
    if not ledgers:
        return
    quotas = ledgers[0].quotas
    nodes = sorted(
        node
        for node in quotas.nodes_near_quota()
        if quotas.used_bytes(node) >= QUOTA_SHARE * quotas.limit_bytes(node)
    )
    largest: dict[str, tuple[int, str]] = dict.fromkeys(nodes[:WARNINGS_MAX], (0, ""))
    for ledger in ledgers if nodes else ():
        for address in ledger.routes:
            for node, size_bytes in ledger.usage(address).charges.items():
                if node in largest:
                    largest[node] = max(largest[node], (size_bytes, address))
    for node, (_, address) in largest.items():
        route = Address.parse(address).short if address else "ROUTE"
        text = (
            f"{node} uses {quotas.used_bytes(node) / 2**20:.1f} MiB of its quota of"
            f" {quotas.limit_bytes(node) / 2**20:.1f} MiB. When that is full, the events of {route} wait in"
            " their outbox"
        )
        fix = f"run `meshfold store quota {node} SIZE`, or free space with `meshfold route retention {route}`"
        yield f"quota of {node}", text, fix
    if (more := len(nodes) - WARNINGS_MAX) > 0:
        yield "quotas", f"{more} more nodes have nearly used up their quotas", "see `meshfold store usage`"


def _fix(route: str, retention: Retention, held_s: float) -> str:
    size = "unlimited"
    if retention.age_s is not None:
        size = f"{math.ceil(HEADROOM * retention.size_bytes * retention.age_s / max(1, held_s) / 2**20)}MiB"
    return f"run `meshfold route retention {route} --bytes {size}`, or accept a shorter time with --for"
